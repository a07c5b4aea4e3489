//! Tests how exports write formulas. The tests of the import read exports back.

use super::*;

#[test]
fn formulas_are_escaped() {
    let encode = |format: FileFormat, value: &'static [u8], formulas| {
        let record = BulkRecord { key: "k".into(), value: value.into(), expires_ms: None };
        let text = format.encode(&[record], true, formulas).unwrap();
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
fn only_an_expiring_record_has_a_mark() {
    let record = |value: &'static [u8], expires_ms| BulkRecord {
        key: "k".into(),
        value: value.into(),
        expires_ms,
    };
    let records = [
        record(b"1", None),
        record(b"2", Some(1_800_000_000_050)),
        record(b"\xff", Some(u64::MAX - 1)),
    ];
    let lines = |format: FileFormat| {
        let text =
            String::from_utf8(format.encode(&records, false, Formulas::Escape).unwrap()).unwrap();
        Vec::from_iter(text.lines().map(str::to_owned))
    };
    assert_eq!(lines(FileFormat::Tsv)[..2], ["k\t1", "k\t2\t\\expires=2027-01-15T08:00:00.050Z"]);
    assert_eq!(
        lines(FileFormat::Csv),
        [
            "k,1,",
            "k,2,expires=2027-01-15T08:00:00.050Z",
            "aw==,/w==,base64 expires=9999-12-31T23:59:59.999Z"
        ]
    );
    assert_eq!(
        lines(FileFormat::Jsonl)[..2],
        [
            r#"{"key":"k","value":"1"}"#,
            r#"{"key":"k","value":"2","expires":"2027-01-15T08:00:00.050Z"}"#
        ]
    );
}
