//! Tests that exports round-trip, and that files from other programs are read correctly or
//! rejected.

use std::io::Read as _;

use bytes::Bytes;

use super::*;
use crate::kv::batches::{Dialect, records};

fn permanent(pairs: &[KvPair]) -> Vec<BulkRecord> {
    pairs.iter().cloned().map(|(key, value)| BulkRecord { key, value, expires_ms: None }).collect()
}

/// Returns each record or error, prefixed with its line number.
fn read(name: &str, source: impl io::Read) -> Vec<String> {
    let mut seen = Vec::new();
    let read_all = || {
        let format_by_name = FileFormat::from_extension(Path::new(name));
        let mut next = records(io::BufReader::new(source), Dialect::default(), format_by_name)?;
        while let Some(line) = next()? {
            let text = match line.pair {
                Ok((key, value)) => format!("{}={}", key::display(&key), key::display(&value)),
                Err(why) => why.to_string(),
            };
            seen.push(format!("{} {text}", line.number));
            seen.extend(line.warning.map(|warning| format!("{warning:?}")));
        }
        io::Result::Ok(())
    };
    let failed = read_all().err();
    seen.extend(failed.map(|error| error.to_string()));
    seen
}

#[test]
fn arbitrary_bytes_round_trip_and_the_format_is_detected() {
    let texts =
        ["{\"key\"", "key", "value", "\u{feff}a", "\"a\"", "a,b\r\n", "\\x00", "\n\n", "日本"];
    let mut fields: Vec<Bytes> = texts.map(Bytes::from).to_vec();
    fields.extend((0..=255).map(|byte| Bytes::from(vec![byte])));
    let pairs =
        fields.iter().flat_map(|key| [(key.clone(), key.clone()), (key.clone(), "".into())]);
    let pairs: Vec<KvPair> = pairs.collect();
    for format in [FileFormat::Tsv, FileFormat::Csv, FileFormat::Jsonl] {
        let text = format.encode(&permanent(&pairs), true, Formulas::Escape).unwrap();
        assert!(!text.contains(&0x1b), "{format:?} output contains a raw ESC byte");
        let mut next = records(&text[..], Dialect::default(), FileFormat::Tsv).unwrap();
        let lines =
            std::iter::from_fn(|| next().unwrap()).inspect(|line| assert_eq!(line.warning, None));
        assert_eq!(lines.map(|line| line.pair.unwrap()).collect::<Vec<_>>(), pairs, "{format:?}");
    }
}

#[test]
fn a_spreadsheet_is_read_by_its_header() {
    let text = "\r\n;;\r\nValue; Key ;note\r\n1,5;a;\r\n;;\r\n\r\n\"x\ny\";b;\r\nC:\\temp;c;seen";
    assert_eq!(read("-", text.as_bytes()), ["4 a=1,5", r"7 b=x\x0ay", r"9 c=C:\\temp", "Columns"]);
    assert!(read("a.CSV", &b"id,name\n1,a\n"[..])[0].contains("columns id, name"));
    assert_eq!(read("tabs.csv", &b"a\t1,2\n"[..]), ["1 a=1,2"]);
    assert_eq!(read("-", &b"key, value\na, 1"[..]), ["2 a= 1", "Spaces"]);
    assert_eq!(read("empty.csv", io::empty()), [""; 0]);
}

#[test]
fn a_header_with_tabs_names_the_columns() {
    let read = |name, text: &str| read(name, text.as_bytes());
    for header in ["value\tkey", "\n\t\n Value\tKEY \r", "value\tkey\t"] {
        let seen = read("a.tsv", &format!("{header}\n\\x00\ta\n"));
        assert!(seen[0].ends_with(r" a=\x00"), "{header:?}: {seen:?}");
    }
    assert_eq!(read("-", "key\tvalue\na\t1\n"), ["2 a=1", "SkippedHeader"]);
    assert_eq!(read("-", "id\tvalue\tkey\n7\t1\ta\n"), ["2 a=1", "Columns"]);
    assert_eq!(read("-", "A title\nvalue\tkey\n1\ta\n")[1], "3 a=1");
    assert_eq!(read("-", "a\t1\nvalue\tkey\n"), ["1 a=1", "2 value=key", "Header"]);
    for line in ["1", "1\t2\ta"] {
        assert!(read("-", &format!("value\tkey\n{line}"))[0].starts_with("2 2 fields expected"));
    }
    // CSV with TABs has quotes and base64 instead of escapes.
    assert_eq!(read("a.csv", "value\tkey\n\"\\\t\"\ta\n"), [r"2 a=\\\x09"]);
    assert_eq!(read("-", "\"value\"\t\"key\"\n\"1\"\t\"a\"\n"), ["2 a=1"]);
    let encoded = "key\tvalue\tencoding\na\t1\t\nYg==\t/w==\tbase64\n";
    assert_eq!(read("-", encoded), ["2 a=1", r"3 b=\xff"]);
    assert_eq!(read("-", &format!("A title\n{encoded}"))[1..], ["3 a=1", r"4 b=\xff"]);
}

#[test]
fn an_exported_record_is_never_taken_for_a_header() {
    for (key, value) in [("key", "value"), ("Value", "key"), ("key", "value ")] {
        let text = FileFormat::Tsv.encode(
            &permanent(&[(key.into(), value.into())]),
            true,
            Formulas::Allow,
        );
        assert_eq!(read("-", &text.unwrap()[..]), [format!("1 {key}={value}")]);
    }
}

#[test]
fn formulas_are_escaped_and_come_back_unchanged() {
    let encode = |format: FileFormat, value: &'static [u8], formulas| {
        let pairs = [("k".into(), Bytes::from_static(value))];
        let text = format.encode(&permanent(&pairs), true, formulas).unwrap();
        let mut next = records(&text[..], Dialect::default(), format).unwrap();
        assert_eq!(next().unwrap().unwrap().pair.unwrap(), pairs[0]);
        text.strip_prefix(b"key,value,encoding\n").unwrap_or(&text).escape_ascii().to_string()
    };
    for value in [
        "=1", "+1", "-1+2", "-A1", "-", "-inf", "\t-1", "\r-1", "-1;=1", "@a", " =1", "\t=1",
        "\"=1", "＝1", "a;=1", "a\n=1",
    ] {
        let row = encode(FileFormat::Csv, value.as_bytes(), Formulas::Escape);
        assert!(row.ends_with(",base64\\n"), "{value:?}: {row}");
    }
    assert_eq!(encode(FileFormat::Csv, b"\xfb", Formulas::Escape), r"aw==, +w==,base64\n");
    assert_eq!(encode(FileFormat::Csv, b"a=1; -b", Formulas::Escape), r"k,a=1; -b,\n");
    assert_eq!(encode(FileFormat::Csv, b"-A1", Formulas::Allow), r"k,-A1,\n");
    for number in ["-30", "-1.5", "-.5", "-1e5", "-2.5E-3"] {
        let encode = |format| encode(format, number.as_bytes(), Formulas::Escape);
        assert_eq!(encode(FileFormat::Csv), format!(r"k,{number},\n"));
        assert_eq!(encode(FileFormat::Tsv), format!(r"k\t{number}\n"));
    }
    assert_eq!(encode(FileFormat::Tsv, b"-1+2", Formulas::Escape), r"k\t\\x2d1+2\n");
    assert!(!Formulas::Escape.escapes_csv_row("-1", "5 degrees"));
    assert!(Formulas::Escape.escapes_csv_row("-1", "5+SUM(A1)"), "-1,5 is a number in German");
    assert_eq!(encode(FileFormat::Tsv, b"=1", Formulas::Escape), r"k\t\\x3d1\n");
    assert_eq!(encode(FileFormat::Tsv, b"=1", Formulas::Allow), r"k\t=1\n");
}

#[test]
fn bad_records_do_not_stop_the_rest() {
    let csv = b"key,value,encoding\na\na,1,5\na,1,,\n*,*,base64\n,1,\n\xe9,1,\nz,1\n";
    let json = b"{\"key\":\"a\",\"value\":1}\n{\"key\":\"a\"}\n{\"\\u001b\":1}\n{\"key\":\"z\",\"value\":\"1\"}";
    let seen = [read("-", &csv[..]), read("-", &json[..])].concat();
    let wanted = [
        "2 3 fields expected, not 1",
        "3 the `encoding` field",
        "4 3 fields expected, not 4",
        "5 key or value is not base64",
        "6 an empty key",
        "7 not UTF-8",
        "8 z=1",
        "1 a=1",
        "2 missing field `value`",
        "3 unknown field `\\x1b`",
        "4 z=1",
    ];
    assert_eq!(seen.len(), wanted.len(), "{seen:?}");
    for (seen, wanted) in seen.iter().zip(wanted) {
        assert!(seen.starts_with(wanted), "{seen}");
    }
}

#[test]
fn unclosed_quote_consumes_bounded_input_and_memory() {
    let text = &b"key,value\na,1\nb,\"2\nc,3\n"[..];
    let wanted = ["2 a=1", "line 3: unterminated row: close its double quote"];
    assert_eq!(read("-", text), wanted);
    assert_eq!(read("-", text.chain(io::repeat(b'x'))), wanted);
}
