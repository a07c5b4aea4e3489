//! Tests that tables are stored under the right keys, or rejected with their cause.

use super::*;
use crate::kv::batches::{Dialect, records};
use crate::kv::formats::FileFormat;

/// Returns each record, warning and error of a file that is read with `--key key`, if given.
fn read(key: &str, text: &str) -> Vec<String> {
    let mut dialect = Dialect::default();
    dialect.keys.columns.extend((!key.is_empty()).then(|| key.to_owned()));
    let mut next = match records(text.as_bytes(), dialect, FileFormat::Tsv) {
        Ok(next) => next,
        Err(error) => return vec![error.to_string()],
    };
    let mut seen = Vec::new();
    while let Some(Line { number, pair, warning, .. }) = next().unwrap() {
        seen.push(match pair {
            Ok((key, value)) => {
                [&key[..], &b"="[..], &value[..]].map(String::from_utf8_lossy).concat()
            }
            Err(why) => format!("{number}: {why}"),
        });
        seen.extend(warning.map(|warning| format!("{warning:?}")));
    }
    seen
}

#[test]
fn cells_stay_text_in_the_order_of_their_columns() {
    for delimiter in [",", ";", "\t", "|"] {
        let text = "\r\nzip,ID,\r\n,,\r\n007,1.0,\r\n".replace(',', delimiter);
        assert_eq!(read("id,zip", &text), [r#"1.0/007={"zip":"007","ID":"1.0"}"#], "{delimiter}");
    }
    assert_eq!(read("a,b", ",\"a,b\"\n0,\"x\"\"\"\n"), [r#"x"={"column1":"0","a,b":"x\""}"#]);
    assert_eq!(read("a", "a\tb\n1\t\"x\" y\n"), [r#"1={"a":"1","b":"\"x\" y"}"#]);
    assert_eq!(read("a", "a\n1 \n"), [r#"1 ={"a":"1 "}"#, "Spaces"]);
}

#[test]
fn a_missing_or_repeated_key_is_reported_with_its_line() {
    let seen = read("id", "id,note\n1,\"a\nb\"\n ,c\n1,d\n2\n3,e,f\n");
    let wanted = ["1={", "4: no key", "5: the key 1 repeats line 2", "6: 2 fields", "7: 2 fields"];
    assert_eq!(seen.len(), wanted.len(), "{seen:?}");
    assert!(seen.iter().zip(wanted).all(|(seen, wanted)| seen.starts_with(wanted)), "{seen:?}");
    assert!(read("di", "id;name\n")[0].ends_with("its first row has id, name"));
    assert!(read("id", "id,a,a\n")[0].contains("two columns called `a`"));
}

#[test]
fn lines_are_counted_with_every_ending_and_a_repeated_header_is_pointed_out() {
    for ending in ["\n", "\r\n", "\r"] {
        let seen = read("id", &"id,a\n1,\"x\ny\"\n\n1,z\n\u{feff}id,a\n".replace('\n', ending));
        assert!(seen[1].starts_with("5: the key 1 repeats line 2"), "{ending:?} {seen:?}");
        assert_eq!(seen[3..], ["Header"], "{ending:?}");
    }
}

#[test]
fn json_is_stored_as_it_is_written() {
    let record = r#"{"z": 1.10, "user": {"id": 123456789012345678901}}"#;
    assert_eq!(read("user.id", record), [format!("123456789012345678901={record}")]);
    for (text, why) in [
        (r#"{"id": null}"#, "`id` is empty"),
        (r#"{"id": [1]}"#, "neither text nor a number"),
        (r#"{"a": 1, "b": 2}"#, "this record has a, b"),
        ("{", "one JSON object per line"),
        ("[\n{}\n]", "JSON array"),
    ] {
        assert!(read("id", text)[0].contains(why), "{text}");
    }
    assert_eq!(read("", r#"{"key": 7, "value": {"b": 1.10}}"#), [r#"7={"b": 1.10}"#]);
    assert!(read("", r#"{"key": null, "value": 1}"#)[0].contains("neither text nor a number"));
}

#[test]
fn a_table_without_the_flag_is_recognised_but_a_bad_first_line_is_only_skipped() {
    assert_eq!(read("", "id,name\n1,a\n"), ["has the columns id, name, not key and value"]);
    assert_eq!(read("", r#"{"id":1,"value":2}"#), ["has the fields id, value, not key and value"]);
    assert_eq!(read("", "{\"id\":1}\n{\"key\":\"a\",\"value\":\"1\"}")[1], "a=1");
    assert_eq!(read("", "Users, by name\na\t1\n")[1], "a=1");
}

#[test]
fn a_first_line_that_looks_like_a_header_is_stored_with_a_warning() {
    assert_eq!(read("", "id\tname\nid\tname\n"), ["id=name", "OtherHeader", "id=name"]);
    for record in ["hello\tworld", "name\tAda", "id\t7", "user/id\tname"] {
        assert_eq!(read("", record).len(), 1, "{record}");
    }
}

#[test]
fn a_quoted_tsv_cell_with_a_line_break_stays_whole_and_other_quotes_stay_text() {
    let seen = read("id", "id\ta\tb\r\n1\t\"x\n\n\"\"y\"\"\"\tz\r\n1\tp\tq\r\n");
    assert_eq!(seen[0], r#"1={"id":"1","a":"x\n\n\"y\"","b":"z"}"#);
    assert!(seen[1].starts_with("5: the key 1 repeats line 2"), "{seen:?}");
    let titles = read("id", "id\ta\n1\t\"Giliap\n2\t12\"\n3\t\"\n");
    assert_eq!(
        titles,
        [
            r#"1={"id":"1","a":"\"Giliap"}"#,
            "OpenQuote",
            r#"2={"id":"2","a":"12\""}"#,
            r#"3={"id":"3","a":"\""}"#
        ]
    );

    assert_eq!(
        read("", "a\t\"x\r\ny\"\nbad\nb\t\"z\nc\t5\"\n"),
        ["a=x\r\ny", "3: no TAB between key and value", "b=\"z", "OpenQuote", "c=5\""]
    );
}

#[test]
fn backslashes_and_tabs_survive_in_a_tsv_cell_with_a_line_break() {
    assert_eq!(read("", "a\t\"run \\\nx\ny\tz\"\n"), ["a=run \\\nx\ny\tz"]);
}

#[test]
fn a_csv_cell_that_would_lose_a_quote_is_refused() {
    for cell in [r#""the \"Oslo\" desk""#, r#""the "Oslo" desk""#, r#""a" b"#] {
        for (key, header) in [("id", "id,a"), ("", "key,value")] {
            let seen = read(key, &format!("{header}\n1,{cell}\n2,\"C:\\dir\\\"\n"));
            assert!(seen[0].starts_with("2: text after a closing double quote"), "{seen:?}");
            assert!(seen[1].starts_with("2=") && seen[1].contains(r"dir\"), "{seen:?}");
        }
    }
}
