//! Lets a `log.level` filter that was written for an earlier release select the same messages.
//!
//! A message's target is its module's path. Add a line here when a module that logs is moved.

/// Each former path with the current one, both without `quorate_`. The longest match applies.
const MOVED: &[(&str, &str)] = &[
    ("cli::admin", "commands::admin"),
    ("cli::admin::console", "node::console"),
    ("cli::process", "node::process"),
    ("client::health_check", "client::transport::stores"),
    ("client::lane", "client::transport::lane"),
    ("client::standstill", "client::transport::stores"),
    ("client::stores", "client::transport::stores"),
    ("client::txn::finish", "client::txn::commit_driver"),
    ("commands::admin::console", "node::console"),
    ("commands::node", "node::start"),
    ("consensus::conditions", "consensus::host::conditions"),
    ("consensus::engine", "engine"),
    ("consensus::engine::rocks_stage", "engine::rocks::stage"),
    ("consensus::engine::synced", "engine::rocks::synced"),
    ("consensus::node", "consensus::shell"),
    ("consensus::node::background", "server::background"),
    ("consensus::node::listen", "server::listen"),
    ("consensus::node::receive", "consensus::shell::snapshot_receiver"),
    ("consensus::node::security", "server::security"),
    ("consensus::node::status", "server::status"),
    ("consensus::node::transmit", "consensus::shell::snapshot_sender"),
    ("placement::core::driver::belonging", "placement::core::driver::membership_check"),
    ("placement::core::driver::duties", "placement::core::driver::tasks"),
    ("placement::core::driver::requests::people", "placement::core::driver::requests::admin"),
    ("placement::shell::orders", "placement::shell::heartbeat"),
    ("placement::shell::place", "placement::shell::address_check"),
    ("store::consistency", "store::shell::admin::consistency"),
    ("store::core::agent", "store::core::background::agent"),
    ("store::core::agent::expiring", "store::core::background::agent::ttl"),
    ("store::core::applier", "store::core::replica::apply"),
    ("store::core::apply", "store::core::replica::apply"),
    ("store::core::backoff", "store::core::background::backoff"),
    ("store::core::cluster_cache", "store::core::state::cluster_cache"),
    ("store::core::ingest", "store::core::replica::ingest"),
    ("store::core::known", "store::core::state::cluster_cache"),
    ("store::core::patience", "store::core::background::backoff"),
    ("store::core::quarantine", "store::core::replica::quarantine"),
    ("store::core::recover", "store::core::replica::startup"),
    ("store::core::recovery", "store::core::replica::unsafe_recovery"),
    ("store::core::snapshot", "store::core::replica::snapshot"),
    ("store::core::startup", "store::core::replica::startup"),
    ("store::core::transacting", "store::core::execution::txn_scheduler"),
    ("store::core::transacting::chores", "store::core::execution::txn_scheduler::maintenance"),
    ("store::core::txn_scheduler", "store::core::execution::txn_scheduler"),
    ("store::core::unsafe_recovery", "store::core::replica::unsafe_recovery"),
    ("store::fatal", "store::shell::process::fatal"),
    ("store::leaving", "store::shell::run::shutdown"),
    ("store::outbox", "store::shell::in_flight::outbox"),
    ("store::pages", "store::shell::admin::status_pages"),
    ("store::placement", "store::shell::cluster"),
    ("store::placement::conditions", "store::shell::tasks::conditions"),
    ("store::placement::disk_probe", "store::shell::tasks::disk_probe"),
    ("store::recovery", "store::shell::admin::recovery"),
    ("store::run", "store::shell::run"),
    ("store::service", "store::shell::service"),
    ("store::shutdown", "store::shell::run::shutdown"),
    ("store::status_pages", "store::shell::admin::status_pages"),
];

/// Returns the directives that apply the levels of `filter` to the current paths of its modules.
pub(super) fn current_directives(filter: &str) -> impl Iterator<Item = String> {
    // A filter that names the node's crate was written after its modules had moved there.
    let is_for_node = |directive: &str| directive.trim_start().starts_with("quorate_node");
    let names_node = filter.split(',').any(is_for_node);
    filter.split(',').flat_map(translate).filter(move |it| !(names_node && is_for_node(it)))
}

/// Returns the directives that apply the level of `directive` to the current paths of its modules.
fn translate(directive: &str) -> Vec<String> {
    let Some((target, level)) = directive.trim().split_once('=') else { return Vec::new() };
    let Some(target) = target.strip_prefix("quorate_") else { return Vec::new() };
    let moved = MOVED.iter().filter_map(|(old, new)| Some((new, below(old, target)?)));
    let moved = moved.min_by_key(|(_, rest)| rest.len()).map(|(new, rest)| format!("{new}{rest}"));

    // Some submodules have left their parent. A filter for a later release does not mean those that
    // are in another crate, so it may add their messages but must not silence them. The node's
    // crate is the exception: a filter that does not name it is from before its modules moved.
    let adds_messages = ["debug", "trace"].iter().any(|it| level.eq_ignore_ascii_case(it));
    let crate_name = target.split("::").next().unwrap_or(target);
    let submodules = MOVED.iter().filter(|(old, new)| {
        below(target, old).is_some_and(|rest| !rest.is_empty())
            && below(moved.as_deref().unwrap_or(target), new).is_none()
            && (adds_messages || below(crate_name, new).or(below("node", new)).is_some())
    });
    let paths = submodules.map(|(_, new)| *new).chain(moved.as_deref());
    paths.map(|path| format!("quorate_{path}={level}")).collect()
}

/// Returns the rest of `path` if it is the module `parent` or lies inside it.
fn below<'a>(parent: &str, path: &'a str) -> Option<&'a str> {
    path.strip_prefix(parent).filter(|rest| rest.is_empty() || rest.starts_with("::"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn every_current_path_is_a_module_and_no_former_one_is() {
        let exists = |module: &str| {
            let (name, rest) = module.split_once("::").unwrap_or((module, "lib"));
            let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
            ["", "common", "cli"].iter().any(|parent| {
                let path = root.join(parent).join(name).join("src").join(rest.replace("::", "/"));
                path.with_extension("rs").exists() || path.join("mod.rs").exists()
            })
        };
        for (old, new) in MOVED {
            assert!(!exists(old) && exists(new), "{old} -> {new}");
        }
    }
}
