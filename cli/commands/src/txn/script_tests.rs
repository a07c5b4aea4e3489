//! Tests of the syntax of `quorate txn run`.

use super::*;

const SAMPLE: &str =
    "# Ada's move\nif a = 'é 1'\n\nthen\nput b \\x00 # why\ndelete a\nelse\nget a\n";

fn read(input: &[u8]) -> Result<Script, String> {
    Script::read(input, EscapeArgs::default())
}

#[test]
fn a_script_means_the_same_however_it_was_saved() {
    let expected = Script {
        conditions: vec![Condition {
            line: 2,
            key: "a".into(),
            test: Test::Is(Some("é 1".into())),
        }],
        then: vec![Operation::Put("b".into(), "\0".into()), Operation::Delete("a".into())],
        otherwise: vec![Operation::Get("a".into())],
    };
    let marked = format!("\u{feff}{SAMPLE}");
    let texts = [
        SAMPLE.to_owned(),
        SAMPLE.trim_end().to_owned(),
        SAMPLE.replace('\n', "\r\n") + "\x1a",
        SAMPLE.replace('\n', "\r"),
        SAMPLE.replace('\n', " \t\n  "),
        SAMPLE.replace("then", "").replace("put ", "PUT\t"),
        SAMPLE.replace(' ', "\u{a0}"),
        SAMPLE.replace("delete a", " \x1b[1;32mdelete a\x1b[0m"),
        marked.clone(),
    ];
    let utf16 = [u16::to_le_bytes, u16::to_be_bytes]
        .map(|encode| marked.encode_utf16().flat_map(encode).collect::<Vec<u8>>());
    for file in texts.map(String::into_bytes).iter().chain(&utf16) {
        assert_eq!(read(&file[..]).as_ref(), Ok(&expected), "{file:?}");
    }
}

#[test]
fn mistakes_name_their_line_and_cause() {
    for (text, expected) in [
        ("# nothing\n", "the input is empty"),
        ("put a 1\nif a exists", "line 2: conditions must come before"),
        ("put a 1\nelse", "line 2: `else` can appear once"),
        ("if a exists\nelse\nthen", "line 3: `then` can appear once"),
        ("put a", "expected `put KEY VALUE`"),
        ("put a two 日本", "unexpected word \"日本\""),
        ("if a = 1 and b = 2", "a line of its own"),
        ("put a b\0", "a zero byte"),
        ("if a=1", "expected `if KEY = VALUE`"),
        ("if a =", "and a value"),
        ("if a > 1,200", "needs an integer"),
        ("put a it's", "not closed"),
        ("put a “b”", "typographic"),
        ("put a {\"b\":1}", "single quotes"),
        ("put a b\u{a0}", "no-break"),
        ("put a C:\\temp", "cannot be read"),
        ("put a 70;", "the ; at the end"),
        ("if a = 70;", "the ; at the end"),
        ("put a it's Bob's", "apostrophe"),
        (r"if a = '\x41'", "--escapes"),
        (r"put a '\x41' --literal", "`quorate txn run --literal`"),
        ("get ''", "line 1: "),
        ("g\0e\0t\0", "UTF-16"),
        ("set a 1", "must begin with"),
    ] {
        let error = read(text.as_bytes()).unwrap_err();
        assert!(error.contains(expected), "{text}: {error}");
    }
    let quoted = read("put a '5\u{a0}€'".as_bytes()).unwrap();
    assert_eq!(quoted.then, [Operation::Put("a".into(), "5\u{a0}€".into())]);
    assert!(read(&b"put a \xe9"[..]).unwrap_err().contains("not UTF-8"));
    read(r#"put a '{"b": ["“c”"]}' # “d”"#.as_bytes()).unwrap();
}

#[test]
fn conditions_tell_absent_from_empty_and_compare_integers_by_value() {
    // The results for an absent key, and for the values "", 9, 10 and 11. `?` is an error.
    for (test, expected) in [
        ("absent", "ynnnn"),
        ("exists", "nyyyy"),
        ("= ''", "nynnn"),
        ("!= 10", "yyyny"),
        ("< 10", "n?ynn"),
        ("<= 10", "n?yyn"),
        ("> 10", "n?nny"),
        (">= 10", "n?nyy"),
    ] {
        let script = read(format!("if k {test}").as_bytes()).unwrap();
        let results = [None, Some(""), Some("9"), Some("10"), Some("11")].map(|value| {
            let holds = script.conditions[0].holds(value.map(Bytes::from).as_ref());
            holds.map_or('?', |holds| if holds { 'y' } else { 'n' })
        });
        assert_eq!(String::from_iter(results), expected, "{test}");
    }
}
