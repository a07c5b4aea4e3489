//! Renders a `top` sample for a given terminal size. Does no IO.

use std::time::SystemTime;

use crossterm::event::KeyCode;
use crossterm::style::{Color, StyledContent, Stylize as _};
use quorate_proto::{StoreId, store_state};
use serde_json::{Value, json};
use unicode_width::UnicodeWidthStr as _;

use super::sample::{TopOrder, TopRegion, TopSample};
use crate::admin::operator;
use crate::bounds::{BoundFormat, DECODED_COLUMNS};
use crate::health::{self, Level};
use crate::output::{self, Format, Table};

/// Width of the load bar at 100 %.
const BAR_WIDTH: usize = 10;
/// Columns that are dropped, in this order, to fit a narrow window.
const OPTIONAL_COLUMNS: [&str; 10] =
    ["address", "keys", "load", "disk", "end", "data", "size", "regions", "leaders", "leader"];
/// Width to which keys are truncated before any column is dropped.
const KEY_WIDTH: usize = 16;

/// A sample with its sort order and scroll position.
pub(super) struct TopView {
    sample: TopSample,
    /// The error of the last refresh, if the sample is stale.
    refresh_error: Option<String>,
    order: TopOrder,
    /// Number of regions scrolled off the top.
    scroll_offset: usize,
    /// Number of visible regions.
    page_rows: usize,
}

impl TopView {
    pub(super) fn new(sample: TopSample, order: TopOrder) -> Self {
        Self { sample, refresh_error: None, order, scroll_offset: 0, page_rows: 0 }
    }

    pub(super) fn update(&mut self, sample: Result<TopSample, String>) {
        self.refresh_error = sample.map(|sample| self.sample = sample).err();
    }

    pub(super) fn on_key(&mut self, key: KeyCode) {
        (self.order, self.scroll_offset) = match key {
            KeyCode::Char('l') => (TopOrder::Load, 0),
            KeyCode::Char('r') => (TopOrder::Reads, 0),
            KeyCode::Char('w') => (TopOrder::Writes, 0),
            KeyCode::Char('s') => (TopOrder::Size, 0),
            KeyCode::Char('k') => (TopOrder::Key, 0),
            KeyCode::Up => (self.order, self.scroll_offset.saturating_sub(1)),
            KeyCode::Down => (self.order, self.scroll_offset + 1),
            KeyCode::PageUp => (self.order, self.scroll_offset.saturating_sub(self.page_rows)),
            KeyCode::PageDown | KeyCode::Char(' ') => {
                (self.order, self.scroll_offset + self.page_rows)
            }
            KeyCode::Home => (self.order, 0),
            KeyCode::End => (self.order, self.sample.regions.len()),
            _ => return,
        };
    }

    /// Formats the whole sample, without truncating keys.
    pub(super) fn report(&mut self, format: Format, now: SystemTime) -> String {
        self.order.sort(&mut self.sample.regions);
        let health = health::evaluate(&self.sample.report);
        let tables = [
            ("store", self.stores(format)),
            ("operator", operator::table(&self.sample.operators, now)),
            ("region", self.regions(&self.sample.regions, format, usize::MAX)),
        ];
        match format {
            Format::Table => {
                let non_empty = tables.iter().filter(|(_, table)| !table.is_empty());
                let texts: Vec<String> = non_empty.map(|(_, table)| table.render(format)).collect();
                format!("{}\n\n{}", output::fold_to_terminal(&health.to_string()), texts.join("\n"))
            }
            Format::Plain => {
                let texts = tables.map(|(name, table)| table.render_labelled(name));
                format!("health\t{health}\n{}", texts.concat())
            }
            Format::Json => {
                let mut document = json!({"health": health.level.to_string()});
                for (name, table) in tables {
                    document[format!("{name}s")] = table.to_json();
                }
                format!("{document}\n")
            }
        }
    }

    /// Renders exactly `height` lines, none wider than `width` or with a control character.
    pub(super) fn frame(
        &mut self,
        width: usize,
        height: usize,
        now: SystemTime,
    ) -> Vec<StyledContent<String>> {
        self.order.sort(&mut self.sample.regions);
        let health = health::evaluate(&self.sample.report);
        let (headline, colour) = match (&self.refresh_error, health.level) {
            (Some(why), _) => {
                (format!("NO RESPONSE · these figures are stale · {why}"), Color::Red)
            }
            (None, Level::Healthy) => (health.to_string(), Color::Green),
            (None, Level::Degraded | Level::Unknown) => (health.to_string(), Color::Yellow),
            (None, Level::Unavailable) => (health.to_string(), Color::Red),
        };
        let headline = output::fold(&headline, width);
        let headline = headline.lines().take(height.div_ceil(8));
        let mut lines: Vec<_> = headline.map(|line| line.to_owned().with(colour)).collect();

        let stores = self.stores(Format::Table);
        lines.extend(section(
            &stores.without(columns_to_drop(&stores, width)),
            (height / 4).max(3),
            width,
        ));
        if !self.sample.operators.is_empty() && height >= 20 {
            lines.extend(section(&operator::table(&self.sample.operators, now), height / 8, width));
        }

        let all = &self.sample.regions;
        // Reserve three lines: a blank one, the header and the help line.
        self.page_rows = height.saturating_sub(lines.len() + 3).min(all.len());
        self.scroll_offset = self.scroll_offset.min(all.len() - self.page_rows);
        let table = |key_width| {
            self.regions(&all[self.scroll_offset..][..self.page_rows], Format::Table, key_width)
        };
        let dropped = columns_to_drop(&table(KEY_WIDTH), width);
        let fitted = |key_width| table(key_width).without(dropped);
        let widths: Vec<usize> = (1..=output::MAX_WIDTH).collect();
        let key_width = widths.partition_point(|key_width| fits(&fitted(*key_width), width));
        lines.extend(section(&fitted(key_width.max(1)), self.page_rows, width));

        let order = format!("{:?}", self.order).to_lowercase();
        let (first, last) =
            (self.scroll_offset + self.page_rows.min(1), self.scroll_offset + self.page_rows);
        let help = format!(
            "q quit · {first}-{last} of {} by {order} · ↑↓ · l load, r reads, w writes, s size, k key",
            all.len()
        );
        lines.resize(height.saturating_sub(1), String::new().stylize());
        lines.push(help.dim());
        lines.iter().map(|line| line.style().apply(truncate(line.content(), width))).collect()
    }

    fn name(&self, store: StoreId, format: Format) -> String {
        match format {
            Format::Table => self.sample.report.names().name(store),
            Format::Plain | Format::Json => store.to_string(),
        }
    }

    fn stores(&self, format: Format) -> Table {
        let [reads, writes] = rate_headers(format);
        let mut table = Table::new(&[
            "store", "state", reads, writes, "load", "regions", "leaders", "data", "disk",
            "address",
        ]);
        let mut entries: Vec<_> = self.sample.report.status.stores.iter().collect();
        // Unhealthy stores come first, so that they stay visible if not all fit.
        entries.retain(|entry| entry.state != store_state::LEFT);
        entries.sort_by_key(|entry| entry.state == store_state::UP);
        let total = self.total();
        for entry in entries {
            let (store, last) = (entry.store.clone().unwrap_or_default(), entry.last.as_ref());
            let leads = |region: &&TopRegion| region.leader.is_some_and(|id| id.get() == store.id);
            let led = self.sample.regions.iter().filter(leads);
            table.push(vec![
                json!(self.name(StoreId(store.id), format)),
                json!(entry.state.to_lowercase()),
                json!(led.clone().map(|region| region.reads).sum::<u64>()),
                json!(led.clone().map(|region| region.writes).sum::<u64>()),
                share(led.map(TopRegion::load).sum(), total, format),
                json!(last.map(|report| report.region_count)),
                json!(last.map(|report| report.leader_count)),
                json!(last.map(|report| size(report.used_bytes, format))),
                json!(health::used_percent(entry).map(|percent| format!("{percent} %"))),
                output::escaped(store.address.as_bytes()),
            ]);
        }
        table
    }

    fn regions(&self, regions: &[TopRegion], format: Format, key_width: usize) -> Table {
        let [reads, writes] = rate_headers(format);
        let mut columns =
            vec!["region", "leader", reads, writes, "load", "size", "keys", "start", "end"];
        if format != Format::Table {
            columns.extend(DECODED_COLUMNS);
        }
        let (mut table, bounds) = (Table::new(&columns), BoundFormat::default());
        let total = self.total();
        for region in regions {
            let mut row = vec![
                json!(region.id.to_string()),
                json!(region.leader.map(|store| self.name(store, format))),
                json!(region.reads),
                json!(region.writes),
                share(region.load(), total, format),
                size(region.bytes, format),
                json!(region.keys),
            ];
            let range = &region.range;
            if format == Format::Table {
                let fit = |text: Value| json!(text.as_str().map(|text| truncate(text, key_width)));
                row.extend(bounds.texts(range).map(fit));
            } else {
                row.extend([output::escaped(&range.start), output::escaped(&range.end)]);
                row.extend(bounds.cells(range, format));
            }
            table.push(row);
        }
        table
    }

    fn total(&self) -> u64 {
        self.sample.regions.iter().map(TopRegion::load).sum()
    }
}

fn rate_headers(format: Format) -> [&'static str; 2] {
    match format {
        Format::Table => ["reads/s", "writes/s"],
        Format::Json | Format::Plain => ["reads per second", "writes per second"],
    }
}

/// Formats a share of the total load: a bar in a table, a percentage otherwise.
fn share(part: u64, total: u64, format: Format) -> Value {
    match format {
        Format::Table => json!(crate::screen::bar_of(part, total, BAR_WIDTH)),
        Format::Json | Format::Plain => json!(part * 100 / total.max(1)),
    }
}

fn size(bytes: u64, format: Format) -> Value {
    if format == Format::Table { json!(output::bytes(bytes)) } else { json!(bytes) }
}

fn fits(table: &Table, width: usize) -> bool {
    table.render_aligned().lines().all(|line| line.width() <= width)
}

/// Returns the fewest columns that must be dropped for the table to fit.
fn columns_to_drop(table: &Table, width: usize) -> &'static [&'static str] {
    let mut choices = (0..OPTIONAL_COLUMNS.len()).map(|count| &OPTIONAL_COLUMNS[..count]);
    choices.find(|columns| fits(&table.without(columns), width)).unwrap_or(&OPTIONAL_COLUMNS)
}

/// Renders a blank line, the header, and up to `max_rows` rows.
fn section(table: &Table, max_rows: usize, width: usize) -> Vec<StyledContent<String>> {
    let text = table.render_aligned();
    let (header, rows) = text.split_once('\n').unwrap_or_default();
    let mut rows: Vec<_> = rows.lines().map(|row| row.to_owned().stylize()).collect();
    if rows.len() > max_rows {
        let hidden = rows.drain(max_rows.saturating_sub(1)..).count();
        rows.push(format!("and {hidden} more").dim());
    }
    [vec![String::new().stylize(), format!("{header:width$}").reverse()], rows].concat()
}

/// Truncates text to `width` columns and blanks out control characters. Keys are already escaped,
/// but error messages are not.
fn truncate(text: &str, width: usize) -> String {
    let text = text.replace(char::is_control, " ");
    if text.width() <= width {
        return text;
    }
    let prefixes = text.char_indices().map(|(end, _)| &text[..end]);
    prefixes.take_while(|prefix| prefix.width() < width).last().unwrap_or_default().to_owned() + "…"
}

#[cfg(test)]
mod tests {
    use quorate_proto::{KeyRange, RegionId};

    use super::*;

    /// Returns a view of fifty regions: r49 has the most writes, r0 the most reads.
    fn view() -> TopView {
        let key = |id: u64| format!("{id:02}\x1b[2J\u{9b}\n{}", "日本".repeat(30)).into();
        let region = |id| TopRegion {
            id: RegionId(id),
            range: KeyRange { start: key(id), end: key(id + 1) },
            leader: None,
            reads: 50 - id,
            writes: 10 * id,
            bytes: 0,
            keys: 0,
        };
        let regions = (0..50).map(region).collect();
        TopView::new(TopSample { regions, ..TopSample::default() }, TopOrder::Load)
    }

    fn lines(view: &mut TopView, width: usize, height: usize) -> Vec<String> {
        let frame = view.frame(width, height, SystemTime::UNIX_EPOCH);
        frame.iter().map(|line| line.content().clone()).collect()
    }

    #[test]
    fn a_frame_fits_any_window_and_holds_no_control_character() {
        let mut view = view();
        view.update(Err("gone\x07".to_owned()));
        for (width, height) in [(1, 1), (2, 70), (20, 5), (41, 12), (80, 24), (250, 70)] {
            let lines = lines(&mut view, width, height);
            assert_eq!(lines.len(), height);
            for line in lines {
                assert!(line.width() <= width && !line.contains(char::is_control), "{line:?}");
            }
        }
        let narrow = lines(&mut view, 40, 24).concat();
        assert!(
            narrow.starts_with("NO RESPONSE") && narrow.contains(r"490  49\x1b[2J"),
            "{narrow}"
        );
    }

    #[test]
    fn key_presses_sort_and_scroll_within_the_region_list() {
        let mut view = view();
        let mut ends = |key| {
            view.on_key(key);
            let lines = lines(&mut view, 200, 17);
            [5, 15].map(|row| lines[row][..3].trim().to_owned())
        };
        assert_eq!(ends(KeyCode::Up), ["r49", "r39"]);
        assert_eq!(ends(KeyCode::PageDown), ["r38", "r28"]);
        assert_eq!(ends(KeyCode::End), ["r10", "r0"]);
        assert_eq!(ends(KeyCode::Up), ["r11", "r1"]);
        assert_eq!(ends(KeyCode::Char('r')), ["r0", "r10"]);
    }
}
