//! What is exported is imported unchanged; what others wrote is read as it was meant, or refused.

#![allow(clippy::unwrap_used)]

use std::io::Read as _;

use bytes::Bytes;

use super::*;
use crate::kv::batches::{Dialect, records};

/// Each record or complaint behind the number of its line.
fn read(name: &str, source: impl io::Read) -> Vec<String> {
    let mut seen = Vec::new();
    let all = || {
        let named = FileFormat::of(Path::new(name));
        let mut next = records(io::BufReader::new(source), Dialect::default(), named)?;
        while let Some(line) = next()? {
            let said = match line.pair {
                Ok((key, value)) => format!("{}={}", key::display(&key), key::display(&value)),
                Err(why) => why.to_string(),
            };
            seen.push(format!("{} {said}", line.number));
            seen.extend(line.odd.map(|odd| format!("{odd:?}")));
        }
        io::Result::Ok(())
    };
    let failed = all().err();
    seen.extend(failed.map(|error| error.to_string()));
    seen
}

#[test]
fn any_bytes_come_back_and_the_format_is_recognised() {
    let texts =
        ["{\"key\"", "key", "value", "\u{feff}a", "\"a\"", "a,b\r\n", "\\x00", "\n\n", "日本"];
    let mut fields: Vec<Bytes> = texts.map(Bytes::from).to_vec();
    fields.extend((0..=255).map(|byte| Bytes::from(vec![byte])));
    let pairs =
        fields.iter().flat_map(|key| [(key.clone(), key.clone()), (key.clone(), "".into())]);
    let pairs: Vec<KvPair> = pairs.collect();
    for format in [FileFormat::Tsv, FileFormat::Csv, FileFormat::Jsonl] {
        let text = format.encode(&pairs, true).unwrap();
        assert!(!text.contains(&0x1b), "{format:?} would reach a terminal");
        let mut next = records(&text[..], Dialect::default(), FileFormat::Tsv).unwrap();
        let lines =
            std::iter::from_fn(|| next().unwrap()).inspect(|line| assert_eq!(line.odd, None));
        assert_eq!(lines.map(|line| line.pair.unwrap()).collect::<Vec<_>>(), pairs, "{format:?}");
    }
}

#[test]
fn a_spreadsheet_is_read_by_its_header() {
    let text = "\r\n;;\r\nValue; Key ;note\r\n1,5;a;\r\n;;\r\n\r\n\"x\ny\";b;\r\nC:\\temp;c;seen";
    assert_eq!(read("-", text.as_bytes()), ["4 a=1,5", r"7 b=x\x0ay", r"9 c=C:\\temp", "Columns"]);
    assert!(read("a.CSV", &b"id,name\n1,a\n"[..])[0].contains("--no-header"));
    assert_eq!(read("tabs.csv", &b"a\t1,2\n"[..]), ["1 a=1,2"]);
    assert_eq!(read("-", &b"key, value\na, 1"[..]), ["2 a= 1", "Spaces"]);
    assert_eq!(read("-", &b"key\tvalue"[..]), ["1 key=value", "Header"]);
    assert_eq!(read("empty.csv", io::empty()), [""; 0]);
}

#[test]
fn bad_records_do_not_stop_the_rest() {
    let csv = b"key,value,encoding\na\na,1,5\na,1,,\n*,*,base64\n,1,\n\xe9,1,\nz,1\n";
    let json = b"{\"key\":\"a\",\"value\":1}\n{\"key\":\"a\"}\n{\"\\u001b\":1}\n{\"key\":\"z\",\"value\":\"1\"}";
    let seen = [read("-", &csv[..]), read("-", &json[..])].concat();
    let wanted = [
        "2 3 fields expected, not 1",
        "3 the encoding",
        "4 3 fields expected, not 4",
        "5 key or value is not base64",
        "6 an empty key",
        "7 not UTF-8",
        "8 z=1",
        "1 invalid type",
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
fn an_open_quote_swallows_neither_the_file_nor_all_memory() {
    let text = &b"key,value\na,1\nb,\"2\nc,3\n"[..];
    let wanted = ["2 a=1", "line 3: a row does not end: close its double quote"];
    assert_eq!(read("-", text), wanted);
    assert_eq!(read("-", text.chain(io::repeat(b'x'))), wanted);
}
