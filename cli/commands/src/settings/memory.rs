//! The setting `memory_mib`, from which the defaults of other settings are derived.
//!
//! It is not a field of a process's configuration: it only changes the defaults, which the other
//! *layers* (config file, environment, flags and `quorate config set`) override.

use std::collections::BTreeMap;

use quorate_server::machine::Machine;
use quorate_server::ranges::TEBIBYTE_MIB;
use toml::{Table, Value};

use super::{Origin, Settings, get, set, to_table};
use crate::exit::{CliFailure, CliResult};

/// The key of the setting.
pub(crate) const KEY: &str = "memory_mib";

/// The description of the setting.
pub const MEMORY_HELP: &[(&str, &str)] = &[(
    KEY,
    "total memory in MiB, from which the sizes of caches, memtables and queues are derived; at least 256, or 384 for a node (0: a quarter of the machine, at most half of a cgroup limit)",
)];

/// Returns true if this kind of process has the setting.
pub(super) fn applies<S: Settings>() -> bool {
    !S::DERIVED.is_empty()
}

/// Derives the settings that no layer has set, which are those without an entry in `origins`.
pub(super) fn derive<S: Settings>(
    table: &mut Table,
    origins: &BTreeMap<String, Origin>,
) -> CliResult {
    let given = table.get(KEY).and_then(Value::as_integer).filter(|_| applies::<S>());
    let Some(given) = given else { return Ok(()) };
    let (machine, min) = (Machine::current(), S::MIN_MEMORY_MIB);
    let mib = match u64::try_from(given) {
        Ok(0) => machine.default_memory_mib().clamp(min, TEBIBYTE_MIB),
        Ok(mib) if (min..=TEBIBYTE_MIB).contains(&mib) => mib,
        Ok(_) | Err(_) => {
            let origin = origins.get(KEY).unwrap_or(&Origin::Default);
            return Err(CliFailure::error(format!(
                "{KEY} is {given} ({origin}); use {min} to {TEBIBYTE_MIB}, or 0 for \
                 the default"
            )));
        }
    };
    set(table, KEY, Value::Integer(mib as i64));
    let rest = S::reserve_memory(table, mib).map_err(CliFailure::error)?;
    let derived = to_table(S::for_memory(rest, &machine))?;
    for key in S::DERIVED.iter().filter(|key| !origins.contains_key(**key)) {
        if let Some(value) = get(&derived, key) {
            set(table, key, value.clone());
        }
    }
    Ok(())
}
