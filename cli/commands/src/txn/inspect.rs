//! `quorate txn show` and `quorate txn locks`: list a key's versions and a range's locks, page by
//! page.

use std::time::SystemTime;

use bytes::Bytes;
use quorate_client::{Client, KeyVersion, Timestamp, TxnLock};
use quorate_proto::wire::placement::LockWait;
use quorate_proto::{KeyRange, key};
use serde_json::{Value, json};

use crate::exit::{CliFailure, CliResult};
use crate::kv::pages::{LimitArgs, Pages};
use crate::output::{self, Format, Table};

/// Maximum number of rows that are held in memory.
const PAGE_ROWS: usize = 1_024;
/// The size of the values at which a page of versions is full.
const PAGE_BYTES: usize = 4 << 20;

/// A row of `txn show`: a lock, a transaction that waits for it, or a version.
struct HistoryRow {
    state: String,
    at: Timestamp,
    value: Option<Bytes>,
}

/// Prints the lock, the waiters and the versions of a key.
pub(super) async fn show(
    client: &Client,
    key: Bytes,
    limit: LimitArgs,
    format: Format,
) -> CliResult {
    let mut next = client.key_versions(key.clone(), 1).await?.pop();
    let mut rows = lock_rows(client, &key).await?;
    if next.is_none() && rows.is_empty() {
        return Err(CliFailure::error(format!(
            "no transactional value exists under {}; `quorate kv get` reads values written with \
             the raw API",
            key::display(&key)
        )));
    }
    let mut pages = Pages::new(format);
    let mut bytes = 0;
    for _ in 0..limit.rows() {
        let Some(KeyVersion { committed, value, .. }) = next.take() else { break };
        if rows.len() >= PAGE_ROWS || bytes >= PAGE_BYTES {
            output::emit(&history_page(&mut pages, &rows, false))?;
            rows.clear();
            bytes = 0;
        }
        bytes += value.len();
        rows.push(HistoryRow { state: "committed".to_owned(), at: committed, value: Some(value) });
        let older = client.key_versions_before(key.clone(), Some(committed), 1).await;
        next = older.map_err(|error| pages.interrupted(error.into()))?.pop();
    }
    output::emit(&history_page(&mut pages, &rows, true))?;
    if next.is_some() {
        limit.note("there are more");
    }
    Ok(())
}

/// Returns a row for the lock on `key`, if there is one, and for each of its waiters.
async fn lock_rows(client: &Client, key: &Bytes) -> CliResult<Vec<HistoryRow>> {
    let locks = client.txn_locks(key.clone(), [key.as_ref(), &[0]].concat(), 1).await?;
    let waits = waits(client, &locks).await?;
    let row = |state: String, at: Timestamp| HistoryRow { state, at, value: None };
    let mut rows = Vec::new();
    for lock in &locks {
        rows.push(row(format!("held ({})", lock.kind), lock.start));
        rows.extend(waiters(&waits, lock).map(|waiter| row("waits".to_owned(), waiter)));
    }
    Ok(rows)
}

fn history_page(pages: &mut Pages, rows: &[HistoryRow], is_last: bool) -> String {
    let mut table = Table::new(&["state", "timestamp", "time", "value"]);
    for HistoryRow { state, at, value } in rows {
        let value = value.as_deref().map_or(Value::Null, output::escaped);
        table.push(vec![json!(state), output::timestamp(at.as_u64()), format_time(*at), value]);
    }
    let records = table.objects().zip(rows);
    let records = records
        .map(|(object, row)| output::json_record(object, &[("value", row.value.as_deref())]));
    pages.render(&table, records, is_last)
}

/// Prints the locks of a range.
pub(super) async fn locks(
    client: &Client,
    mut range: KeyRange,
    limit: LimitArgs,
    format: Format,
) -> CliResult {
    let mut pages = Pages::new(format);
    let mut left = limit.rows();
    loop {
        let page = LockPage::read(client, &range, left.min(PAGE_ROWS)).await;
        let page = page.map_err(|failure| pages.interrupted(failure))?;
        if page.locks.is_empty() && page.next.is_none() && left == limit.rows() {
            output::note("no locks found");
        }
        left -= page.locks.len();
        output::emit(&page.render(&mut pages, left == 0 || page.next.is_none()))?;
        match page.next {
            Some(next) if left > 0 => range.start = next,
            Some(_) => {
                limit.note("there are more");
                return Ok(());
            }
            None => return Ok(()),
        }
    }
}

/// The first locks of a range.
struct LockPage {
    locks: Vec<TxnLock>,
    waits: Vec<LockWait>,
    /// The key of the lock after this page.
    next: Option<Bytes>,
}

impl LockPage {
    async fn read(client: &Client, range: &KeyRange, rows: usize) -> CliResult<Self> {
        let mut locks = client.txn_locks(range.start.clone(), range.end.clone(), rows + 1).await?;
        let next = locks.get(rows).map(|lock| lock.key.clone());
        locks.truncate(rows);
        Ok(Self { waits: waits(client, &locks).await?, locks, next })
    }

    fn render(&self, pages: &mut Pages, is_last: bool) -> String {
        let table = locks_table(&self.locks, &self.waits, SystemTime::now());
        let records = table.objects().zip(&self.locks).map(|(object, lock)| {
            let keys = [("key", Some(&lock.key[..])), ("primary", Some(&lock.primary[..]))];
            output::json_record(object, &keys)
        });
        pages.render(&table, records, is_last)
    }
}

/// Fetches the current lock waits from placement, unless there are no locks.
pub async fn waits(client: &Client, locks: &[TxnLock]) -> quorate_client::Result<Vec<LockWait>> {
    if locks.is_empty() { Ok(Vec::new()) } else { client.placement().lock_waits().await }
}

/// Returns the start timestamps of the transactions that wait for `lock`.
pub fn waiters<'a>(
    waits: &'a [LockWait],
    lock: &'a TxnLock,
) -> impl Iterator<Item = Timestamp> + 'a {
    let waits_for_lock =
        waits.iter().filter(|wait| wait.key == lock.key && wait.holder == lock.start.as_u64());
    waits_for_lock.map(|wait| Timestamp::from_u64(wait.waiter))
}

/// Formats a timestamp's physical part as a UTC time.
fn format_time(at: Timestamp) -> Value {
    json!(output::utc_time(at.physical_ms))
}

fn locks_table(locks: &[TxnLock], waits: &[LockWait], now: SystemTime) -> Table {
    let mut table = Table::new(&[
        "key",
        "held for",
        "transaction",
        "began",
        "age",
        "client",
        "primary",
        "waited for by",
    ]);
    for lock in locks {
        let waiters: Vec<String> =
            waiters(waits, lock).map(|waiter| waiter.as_u64().to_string()).collect();
        let age = output::format_duration(output::elapsed_since(lock.start.physical_ms, now));
        table.push(vec![
            output::escaped(&lock.key),
            json!(lock.kind),
            output::timestamp(lock.start.as_u64()),
            format_time(lock.start),
            json!(age),
            json!(if lock.expired { "silent" } else { "alive" }),
            output::escaped(&lock.primary),
            if waiters.is_empty() { Value::Null } else { json!(waiters.join(",")) },
        ]);
    }
    table
}
