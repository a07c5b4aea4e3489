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
    let reserved = S::reserve_memory(table, mib).map_err(CliFailure::error)?;
    let needed = min + reserved;
    if mib < needed {
        let mut message =
            format!("{KEY} is {mib}; with {reserved} for etcd's API, use at least {needed}");
        if let Some(advice) = advise_on_limit(&machine, needed, given == 0) {
            message = format!("{message}. {advice}");
        }
        return Err(CliFailure::error(message));
    }
    let derived = to_table(S::for_memory(mib - reserved, &machine))?;
    for key in S::DERIVED.iter().filter(|key| !origins.contains_key(**key)) {
        if let Some(value) = get(&derived, key) {
            set(table, key, value.clone());
        }
    }
    Ok(())
}

/// Says how to get `needed` MiB, if the limit of the process's control group is in the way.
/// `is_default` is true unless the user has set the memory.
fn advise_on_limit(machine: &Machine, needed: u64, is_default: bool) -> Option<String> {
    // The default is half of the limit, so this is the lowest limit that yields enough.
    let sufficient = 2 * needed;
    let limit = machine.cgroup_mib.filter(|limit| *limit < sufficient)?;
    // The smallest tested container gives a node three quarters of its limit.
    let fits = needed <= limit / 4 * 3;
    let raised = Machine { cgroup_mib: Some(sufficient), ..*machine };
    let follows_limit = is_default && raised.default_memory_mib() >= needed;
    let raise = format!("raise that limit to {sufficient} MiB");
    let set = format!("pass --memory-mib={needed}");
    let remedy = match (follows_limit, fits) {
        (true, true) => format!("{raise}, or {set}"),
        (true, false) => raise,
        (false, true) => set,
        (false, false) => format!("{raise}, and {set}"),
    };
    Some(format!(
        "This container or service has a memory limit of {limit} MiB, and the page cache needs a \
         part of it: {remedy}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_names_a_limit_or_a_setting_that_is_enough() {
        let advice = |memory_mib, cgroup_mib, is_default| {
            let machine = Machine { memory_mib, cgroup_mib, ..Machine::current() };
            advise_on_limit(&machine, 640, is_default)
        };
        for (machine, limit, is_default, remedy) in [
            (16_384, 1_024, true, ": raise that limit to 1280 MiB, or pass --memory-mib=640"),
            (16_384, 512, true, ": raise that limit to 1280 MiB"),
            (16_384, 1_024, false, ": pass --memory-mib=640"),
            (16_384, 512, false, ": raise that limit to 1280 MiB, and pass --memory-mib=640"),
            // A quarter of this machine is too little, whatever the limit.
            (2_048, 1_024, true, ": pass --memory-mib=640"),
        ] {
            let text = advice(machine, Some(limit), is_default).unwrap();
            assert!(text.contains(&format!("limit of {limit} MiB")), "{text}");
            assert!(text.ends_with(remedy), "{text}");
        }
        // Version 1 of control groups shows a huge number for no limit.
        for limit in [None, Some(1_280), Some(1 << 43)] {
            assert_eq!(advice(2_048, limit, true), None);
        }
    }
}
