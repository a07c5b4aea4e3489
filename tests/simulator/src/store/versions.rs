//! Records committed MVCC versions for the checker before GC can remove them.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_consensus::api::ApplyTask;
use quorate_engine::{Cf, EngineError};
use quorate_proto::{Tso, memcomparable};
use quorate_store::core::format::command::Commands;
use quorate_store::core::mvcc::{MvccReader, key_of, versions_of};
use quorate_tests::snapshot_isolation::Version;

use crate::process::role::Host;

/// Returns the user keys to which these entries commit a version.
pub(super) fn committed_keys<T>(tasks: &[ApplyTask<T>], host: &mut Host<'_>) -> BTreeSet<Vec<u8>> {
    let entries = tasks.iter().flat_map(|task| &task.entries);
    let commands = entries.flat_map(|entry| Commands::new(entry.data.clone())).flatten();
    let writes = commands.flat_map(|command| command.writes);
    let records = writes.filter(|it| Cf::from_number(it.family) == Some(Cf::Write));
    let (collected, records): (Vec<_>, Vec<_>) = records.partition(|it| it.delete);
    host.cx.checks.txn_guarantees.collected += collected.len() as u64;
    let user_key = |key: Bytes| memcomparable::decode(key_of(Cf::Write, &key));
    records.into_iter().map(|write| user_key(write.key).expect("a key is memcomparable")).collect()
}

/// Records all current versions of these keys.
pub(super) fn record_current(
    keys: &BTreeSet<Vec<u8>>,
    host: &mut Host<'_>,
) -> Result<(), EngineError> {
    let view = MvccReader::new(host.disk, Tso::ZERO);
    for key in keys {
        let found = versions_of(&view, key)?;
        host.cx.checks.versions.extend(found.into_iter().map(|version| Version {
            key: key.clone(),
            commit_ts: version.commit_ts.0,
            value: version.value.map(|value| value.to_vec()),
        }));
    }
    Ok(())
}
