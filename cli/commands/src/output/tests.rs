//! Tests of tables, word wrapping and units.

use serde_json::json;

use super::*;

fn stores() -> Table {
    let mut table = Table::new(&["store", "state", "leader count", "labels"]);
    table.push(vec![json!("s1"), json!("Up"), json!(7), json!(["a", "b"])]);
    table.push(vec![json!("s12"), json!(""), json!(12), Value::Null]);
    table
}

#[test]
fn tables_are_aligned_with_numbers_to_the_right() {
    let shown = "STORE  STATE  LEADER COUNT  LABELS\n\
                 s1     Up                7  a,b\n\
                 s12    -                12  -\n";
    assert_eq!(stores().render(Format::Table), shown);
}

#[test]
fn columns_use_display_width_and_a_long_cell_shifts_only_its_row() {
    let mut table = Table::new(&["key", "value"]);
    table.push(vec![escaped("日本".as_bytes()), json!(1)]);
    table.push(vec![escaped(b"abcde"), json!(2)]);
    table.push(vec![escaped(&[b'k'; MAX_WIDTH + 1]), json!(3)]);
    let long = "k".repeat(MAX_WIDTH + 1);
    assert_eq!(
        table.render(Format::Table),
        format!("KEY    VALUE\n日本       1\nabcde      2\n{long}      3\n")
    );
}

#[test]
fn a_literal_dash_differs_from_an_empty_cell() {
    let mut table = Table::new(&["start", "end"]);
    table.push(vec![escaped(b""), escaped(b"-")]);
    assert_eq!(table.render(Format::Plain), "-\t\\x2d\n");
    assert_eq!(key::parse(r"\x2d").as_deref(), Ok(&b"-"[..]));
}

#[test]
fn a_narrow_window_gets_a_line_for_each_cell() {
    let wide = stores().render_aligned();
    assert_eq!(
        (stores().render_to_width(None), stores().render_to_width(Some(20))),
        (wide.clone(), wide)
    );
    let narrow = "STORE         s1\nSTATE         Up\nLEADER COUNT  7\nLABELS        a,b\n\n\
                  STORE         s12\nSTATE         -\nLEADER COUNT  12\nLABELS        -\n";
    assert_eq!(stores().render_to_width(Some(16)), narrow);
}

#[test]
fn lines_are_folded_between_their_parts() {
    let line = "HEALTHY · 2 regions · 72 op/s";
    assert_eq!(fold(line, usize::MAX), line);
    assert_eq!(fold(line, 21), "HEALTHY · 2 regions\n72 op/s");
    assert_eq!(fold(line, 9), "HEALTHY\n2 regions\n72 op/s");
    assert_eq!(fold(line, 1), "HEALTHY\n2\nregions\n72\nop/s");
}

#[test]
fn sentences_are_folded_between_their_words() {
    let line = "safe point 1970-01-01T00:46:40Z: versions older than 120 min are removed";
    assert_eq!(fold(line, usize::MAX), line);
    let narrow = "safe point 1970-01-01T00:46:40Z:\nversions older than 120 min are removed";
    assert_eq!(fold(line, 40), narrow);
    assert_eq!(wrap_after_label("why  ", "it  is full", 16), "why  it  is full");
    assert_eq!(wrap_after_label("why  ", "it is full", 12), "why  it is\n     full");
    assert_eq!(wrap_after_label("the reason  ", "it is full", 10), "the reason\n  it is\n  full");
}

#[test]
fn only_prose_columns_are_wrapped() {
    let message = "one two three four five";
    let mut table = Table::new(&["key", "why"]).with_sentences(&["why"]);
    table.push(vec![escaped(message.as_bytes()), json!(message)]);
    let narrow = format!("KEY  {message}\nWHY  one two three\n     four five\n");
    assert_eq!(table.render_to_width(Some(20)), narrow);
    assert_eq!(table.render_to_width(None), table.render_aligned());
}

#[test]
fn plain_has_tabs_and_no_header() {
    assert_eq!(stores().render(Format::Plain), "s1\tUp\t7\ta,b\ns12\t-\t12\t-\n");
}

#[test]
fn json_keeps_types_and_names_fields() {
    let shown: Value = serde_json::from_str(&stores().render(Format::Json)).expect("is JSON");
    assert_eq!(
        shown,
        json!([
            {"store": "s1", "state": "Up", "leader_count": 7, "labels": ["a", "b"]},
            {"store": "s12", "state": "", "leader_count": 12, "labels": null},
        ])
    );
}

#[test]
fn times_are_shown_as_utc_dates() {
    assert_eq!(utc_time(0), "-");
    assert_eq!(utc_time(1_000), "1970-01-01T00:00:01Z");
    assert_eq!(utc_time(951_782_399_999), "2000-02-28T23:59:59Z");
    assert_eq!(utc_time(951_782_400_000), "2000-02-29T00:00:00Z");
    assert_eq!(utc_time(1_709_251_199_000), "2024-02-29T23:59:59Z");
    assert_eq!(utc_time(1_767_225_600_000), "2026-01-01T00:00:00Z");
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(10);
    assert_eq!(elapsed_since(4_000, now), Duration::from_secs(6));
    assert_eq!(elapsed_since(14_000, now), Duration::ZERO, "another machine's clock may be ahead");
}

#[test]
fn units_are_human_readable() {
    assert_eq!(bytes(1023), "1023 B");
    assert_eq!(bytes(1536), "1.5 KiB");
    assert_eq!(bytes(96 * 1024 * 1024), "96.0 MiB");
    assert_eq!(count(999.0), "999");
    assert_eq!(count(8_100.0), "8.1k");
    assert_eq!(format_duration(Duration::from_micros(40)), "40 µs");
    assert_eq!(format_duration(Duration::from_micros(1_940)), "1.9 ms");
    assert_eq!(format_duration(Duration::from_millis(850)), "850 ms");
    assert_eq!(format_duration(Duration::from_millis(1_250)), "1.25 s");
    assert_eq!(format_duration(Duration::from_secs(42)), "42 s");
    assert_eq!(format_duration(Duration::from_secs(125)), "2 min 5 s");
    assert_eq!((plural(1, "region"), plural(2, "region")), ("1 region".into(), "2 regions".into()));
}

#[test]
fn a_key_in_a_sentence_keeps_its_blanks_and_dots() {
    let sentence = "split at a  b · c";
    for columns in 1..20 {
        assert_eq!(wrap_after_label("", sentence, columns).replace('\n', " "), sentence);
    }
}
