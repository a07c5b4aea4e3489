//! Tests that exports round-trip, and that files from other programs are read correctly or rejected
//! with their cause.

use std::io;
use std::path::Path;

use bytes::Bytes;
use clap::Parser as _;
use quorate_proto::key;

use super::*;
use crate::kv::compression::gzip_member;
use crate::kv::formats::Formulas;
use crate::kv::lines::MAX_LINE_BYTES;

#[derive(clap::Parser)]
struct Arguments {
    file: String,
    #[command(flatten)]
    dialect: Dialect,
}

/// Imports `source` with a file name and flags. Returns each record as `KEY=VALUE`, each bad line after
/// its number, and the error that ended the import.
fn read(arguments: &str, source: impl Read) -> Vec<String> {
    let Arguments { file, dialect } =
        Arguments::parse_from(["import"].into_iter().chain(arguments.split(' ')));
    let mut seen = Vec::new();
    let by_name = FileFormat::from_extension(Path::new(&file));
    let read = read_records(source, &dialect, by_name, &mut |line| {
        seen.push(match line.record {
            Ok(record) => format!("{}={}", key::display(&record.key), key::display(&record.value)),
            Err(why) => format!("{}: {why}", line.number),
        });
        Ok(())
    });
    seen.extend(read.err().map(|error| error.to_string()));
    seen
}

/// Checks the result of an import. An entry of `wanted` that ends in `…` is the start of a message.
#[track_caller]
fn check(arguments: &str, text: impl AsRef<[u8]>, wanted: &[&str]) {
    let seen = read(arguments, text.as_ref());
    let matches = |(seen, wanted): (&String, &&str)| {
        wanted.strip_suffix('…').map_or(seen == wanted, |start| seen.starts_with(start))
    };
    assert!(seen.len() == wanted.len() && seen.iter().zip(wanted).all(matches), "{seen:#?}");
}

#[test]
fn any_export_is_read_back_without_flags() {
    let texts = [
        "{\"key\"",
        "key",
        "Value",
        "encoding",
        "key,value",
        "\u{feff}a",
        "\"a\"",
        "a,b\r\n",
        "\\x00",
        "\n\n",
        "日本",
        "\u{fffd}",
        "[",
        "[{",
        ",",
        " ",
        "",
        "=1",
        "-1+2",
        "\t=1",
        "a;=1",
        "1\t\\expires=2027-01-31T09:30:05Z",
    ];
    let record = |key: &Bytes, value: &Bytes| BulkRecord {
        key: key.clone(),
        value: value.clone(),
        expires_ms: None,
    };
    let texts = texts.map(Bytes::from);
    let keys = texts.iter().filter(|key| !key.is_empty());
    let mut records: Vec<_> =
        keys.flat_map(|key| texts.iter().map(move |value| record(key, value))).collect();
    records.extend((0..=255).map(|byte| Bytes::from(vec![byte])).map(|it| record(&it, &it)));
    let expiring = |record| BulkRecord { expires_ms: Some(1_800_000_000_250), ..record };
    records.extend(records.clone().into_iter().map(expiring));
    for format in [FileFormat::Tsv, FileFormat::Csv, FileFormat::Jsonl] {
        // Each record is also the first of a file, from which the format is detected.
        for records in records.chunks(1).chain([&records[..]]) {
            let text = format.encode(records, true, Formulas::Escape).unwrap();
            assert!(!text.contains(&0x1b), "{format:?} output contains a raw ESC byte");
            let mut seen = Vec::new();
            let read = read_records(&text[..], &Dialect::default(), FileFormat::Tsv, &mut |line| {
                seen.push(line.record.unwrap());
                Ok(())
            });
            assert!(read.is_ok() && seen == records, "{format:?} {read:?}: {:?}", records[0]);
        }
    }
}

#[test]
fn files_as_people_save_them_give_the_same_records() {
    let table = [r#"1.0/007={"zip":"007","ID":"1.0"}"#, r#"2/é={"zip":"é","ID":"2"}"#];
    for ending in ["\n", "\r\n", "\r", "\r\r\n"] {
        for delimiter in [",", ";", "\t", "|"] {
            let save = |text: &str| text.replace(',', delimiter).replace('\n', ending);
            check("- --key id,zip", save("\u{feff}\n,,\nzip,ID,\n,,\n007,1.0,\né,2"), &table);
            check("-", save("\u{feff}\n,\nValue,KEY,\n1,a,\n\n,,\né,b,,\n"), &["a=1", "b=é"]);
        }
        check("-", "a\t1\t\n\n\t\nb\t\n".replace('\n', ending), &["a=1", "b="]);
        let json = "\n{\"key\":\"a\",\"value\":1}\n\n{\"key\":7,\"value\":{\"b\": 1.10}}\n";
        check("-", json.replace('\n', ending), &["a=1", r#"7={"b": 1.10}"#]);
    }
    check("empty.csv", "", &[]);
}

#[test]
fn lines_are_counted_with_every_ending() {
    for ending in ["\n", "\r\n", "\r"] {
        let text = "Title\n\nid,a\n1,\"x\ny\"\n\n1,z\n\u{feff}ID,a\n".replace('\n', ending);
        let wanted = ["1={…", "7: the key 1 repeats line 4…", "8: repeats the header…"];
        check("- --key id --skip 1", &text, &wanted);
        check("- --skip 9", &text, &["has nothing after line 9…"]);
        check("-", "a\t1\n\nbad\n".replace('\n', ending), &["a=1", "3: no TAB…"]);
    }
    check("-", "a\tx\ry\nb\t2\rc\t3\n", &[r"a=x\x0dy", "2: a carriage return separates…"]);
}

#[test]
fn a_record_that_does_not_decode_is_a_bad_line() {
    let utf16 = |text: &str| Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    check("- --encoding cp1252", b"caf\xe9\t\x80\n", &["café=€"]);
    check("- --encoding cp1252", "\u{feff}café\t€\n", &["café=€"]);
    check("-", utf16("\u{feff}café\t€\n"), &["café=€"]);
    check("-", b"caf\xe9\t1\nb\t2\n", &["1: not UTF-8…", "b=2"]);
    check("a.csv", b"key,value\na,\xe9\nb,2\n", &["2: not UTF-8…", "b=2"]);
    check("a.csv --key id", b"id,caf\xe9\n1,2\n", &["line 1: not UTF-8…"]);
    check("-", utf16("a\t1"), &["1: a zero byte…"]);
    check("- --encoding shift_jis", b"a\t\x81\nb\t2\n", &["1: not valid Shift_JIS…", "b=2"]);
    let unpaired = [utf16("\u{feff}a\t"), vec![0, 0xd8], utf16("\nb\t2\n")].concat();
    check("-", unpaired, &["1: not valid UTF-16LE…", "b=2"]);
}

#[test]
fn a_damaged_gzip_file_yields_only_whole_records() {
    for header in ["", "key\tvalue\tencoding\n"] {
        let parts = [header, "a\t1\n", "", "b\t2"];
        let members = parts.map(|text| gzip_member(text.as_bytes()).unwrap()).concat();
        check("-", &members, &["a=1", "b=2"]);
        check("-", &members[..members.len() - 1], &["a=1", "cannot be read to its end…"]);
    }
}

#[test]
fn a_quote_in_tsv_is_read_as_a_flag_says() {
    let broken = "a\t1\nb\t\"x\ny\tz\"\n";
    check("-", broken, &["a=1", "line 2: a cell opens a double quote and does not close it…"]);
    check("- --unquote", broken, &["a=1", r"b=x\x0ay\x09z"]);
    check("- --keep-quotes", broken, &["a=1", "b=\"x", "y=z\""]);

    let quoted = "id\ta\n1\t\"27\"\"\"\n2\t\"x\" or \"y\"\n3\t5\"\n";
    check("- --key id", quoted, &["2: a cell is in double quotes…", "2={…", "3={…"]);
    check("- --skip 1 --unquote", quoted, &["1=27\"", "3: a quoted cell does not end…", "3=5\""]);
    check("- --skip 1 --keep-quotes", quoted, &[r#"1="27""""#, r#"2="x" or "y""#, "3=5\""]);
    check("- --key id", "\"id\"\ta\n1\t\"x\"\n", &[r#"1={"id":"1","a":"x"}"#]);
}

#[test]
fn a_csv_cell_that_would_lose_a_quote_is_refused() {
    for cell in [r#""the \"Oslo\" desk""#, r#""the "Oslo" desk""#, r#""a" b"#] {
        let text = format!("key,value\n1,{cell}\n2,\"C:\\dir\\\"\n3,\"\"\"\"\n");
        check("-", text, &["2: a quoted cell does not end…", r"2=C:\\dir\\", "3=\""]);
    }
    check("-", "key,value\na,\"1", &["2: a quoted cell does not end…"]);
    for rest in ["\"2\nc,3\n", "\"2\nc,\"3\"\n", "\"x \\\"y\nc,3\"\n"] {
        check("-", format!("key,value\na,1\nb,{rest}"), &["a=1", "line 3: unterminated row…"]);
    }
}

#[test]
fn an_oversized_row_takes_bounded_memory() {
    let long = io::repeat(b'x').take(MAX_LINE_BYTES as u64);
    let seen = read("-", b"k\t".chain(long).chain(&b"\na\t1\n"[..]));
    assert!(seen[0].starts_with("1: longer than") && seen[1..] == ["a=1"], "{seen:?}");
    let seen = read("-", b"key,value\nb,\"".chain(io::repeat(b'x')));
    assert!(seen[0].starts_with("line 2: unterminated row"), "{seen:?}");
}

#[test]
fn a_header_with_tabs_names_the_columns() {
    check("a.tsv", "value\tkey\n\\x00\ta\n", &[r"a=\x00"]);
    check("-", "A title\nvalue\tkey\n1\ta\n", &["1: no TAB…", "a=1"]);
    check("- --format tsv --no-header", "key\tvalue\nvalue\tkey\n", &["key=value", "value=key"]);
    check("- --no-header", "a\t1,2\n", &["has a TAB in its first key…"]);
    check("- --no-header", "a;1\nb;2,5\n", &["a=1", "b=2,5"]);
    check("- --no-header", "a,1;2;3\n", &["a=1;2;3"]);
    check("- --no-header", "a;1,5\n", &["has a semicolon in its first key…"]);
    check("- --no-header --format csv", "a;1,5\n", &["a;1=5"]);
    check("- --no-header", "\"a;1\",5\n", &["a;1=5"]);
    check("tabs.csv", "a\t1,2\n", &["a=1,2"]);
    // CSV with TABs has quotes and base64 instead of escapes.
    check("a.csv", "value\tkey\n\"\\\t\"\ta\n", &[r"a=\\\x09"]);
    check("-", "\"value\"\t\"key\"\n\"1\"\t\"a\"\n", &["a=1"]);
    for flags in ["-", "- --format tsv"] {
        check(flags, "key\tvalue\tencoding\na\t1\t\nYg==\t/w==\tbase64\n", &["a=1", r"b=\xff"]);
    }
}

#[test]
fn no_cell_is_dropped_and_no_header_is_stored() {
    check("-", "key,value,email\na,1,x\nb,2,\n", &["2: the column `email` would be lost…", "b=2"]);
    check("-", "a\t1\nb\t2\t3\n", &["a=1", "2: a TAB too many…"]);
    check("-", "key,value\na,1\nKey,Value\nb,2\n", &["a=1", "3: repeats the header…", "b=2"]);
    check("-", "a\t1\nkey\tvalue\n", &["a=1", "2: could be a header…"]);
    check("-", "a\t1\nvalue\tkey\n2\tb\n", &["a=1", "line 2: a header with key and value…"]);
    check("- --skip 2", "key,value\na,1\n\u{feff}value,key\n2,b\n", &["b=2"]);
    check("-", "key, value\na, 1\nb,\" 2\"\n", &["2: spaces around ` 1`…", "b= 2"]);
    check("-", "key,value\na, 1\n", &["a= 1"]);
    check("- --key a", "a\n1 \n\"2 \"\n", &["2: spaces around `1 `…", r#"2 ={"a":"2 "}"#]);
}

#[test]
fn a_table_without_the_flag_is_refused_with_its_columns() {
    check("-", "id,name\n1,a\n", &["has the columns id, name, not key and value…"]);
    check("-", "id\tname\tcity\n1\ta\t\n", &["has the columns id, name, city, not key…"]);
    let json = "{\"key\":1,\"value\":2,\"\\u001b\":3}\n{\"key\":\"a\",\"value\":\"1\"}";
    check("-", json, &[r"1: has the fields \x1b, key, value, not just…", "a=1"]);
    check("-", "[\n{}\n]", &["is a JSON array…"]);
}

#[test]
fn bad_records_do_not_stop_the_rest() {
    let wanted = [
        "2: 3 fields expected, not 1…",
        "3: the `encoding` field…",
        "4: 3 fields expected, not 4…",
        "5: key or value is not base64…",
        "6: an empty key…",
        "z=1",
    ];
    check("-", "key,value,encoding\na\na,1,5\na,1,,x\n*,*,base64\n,1,\nz,1\n", &wanted);
    let json = "{\"key\":\"a\"}\n{\"key\":null,\"value\":1}\n{\"key\":\"z\",\"value\":\"1\"}";
    check("-", json, &["1: missing field `value`…", "2: the key is neither text…", "z=1"]);
}

#[test]
fn a_row_of_a_table_needs_its_key_and_all_columns() {
    let wanted = ["1={…", "3: no key…", "4: 2 fields expected…", "5: 2 fields expected…"];
    check("- --key id", "id,note\n1,a\n ,c\n2\n3,e,f\n", &wanted);
    check(
        "- --key di",
        "id;name\n",
        &["has no column `di` for --key: its first row has id, name…"],
    );
    check("- --key id", "id,a,a\n", &["has two columns called `a`…"]);
    check("- --key a,b", ",\"a,b\"\n0,x\n", &[r#"x={"column1":"0","a,b":"x"}"#]);
    check("- --key column1", ",a\n0,x\n", &[r#"0={"column1":"0","a":"x"}"#]);
}

#[test]
fn only_the_last_part_of_a_key_may_contain_a_slash() {
    let json = "\n{\"a\":\"ada/x\",\"b\":1}\n{\"a\":\"ada\",\"b\":\"x/1\"}\n";
    for text in ["a,b\nada/x,1\nada,x/1\n", json] {
        check("- --key a,b", text, &["2: `a` contains /…", "ada/x/1={…"]);
    }
}

#[test]
fn json_is_stored_as_it_is_written() {
    let record = r#"{"z": 1.10, "user": {"id": 123456789012345678901}}"#;
    check("- --key user.id", record, &[&format!("123456789012345678901={record}")]);
    for (text, why) in [
        (r#"{"id": null}"#, "1: no key: `id` is empty"),
        (r#"{"id": [1]}"#, "1: no key: `id` is neither text nor a number…"),
        (r#"{"a": 1, "b": 2}"#, "1: no key: the field `id` is missing; this record has a, b"),
        ("{", "1: EOF while parsing…"),
    ] {
        check("- --key id", text, &[why]);
    }
}

#[test]
fn only_a_marked_and_valid_time_is_an_expiry() {
    let time = "2027-01-31T09:30:05Z";
    for cell in [time.to_owned(), format!("expires={time}"), format!(r"\\expires={time}")] {
        check("-", format!("a\t1\nb\t2\t{cell}\n"), &["a=1", "2: a TAB too many…"]);
    }
    for text in [
        "\na\t1\t\\expires=\n",
        "key,value,encoding\na,1,expires=2027-01-31T09:30:05\n",
        "\n{\"key\":\"a\",\"value\":\"1\",\"expires\":\"1800000000\"}\n",
    ] {
        check("-", text, &["2: bad expiry time…"]);
    }
}
