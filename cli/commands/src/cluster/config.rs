//! The config files that `quorate up` passes to all processes of a role and saves in the data
//! directory.

use std::fs;
use std::path::Path;

use quorate_engine::write_durably;
use quorate_placement::PlacementConfig;
use quorate_store::StoreConfig;

use super::description::ProcessRole;
use crate::exit::{CliFailure, CliResult};
use crate::settings::{Layers, Settings, protection};

/// The settings of one process role.
pub(super) trait RoleSettings: Settings {
    const ROLE: ProcessRole;

    /// Validates the settings.
    ///
    /// # Errors
    /// Describes the first invalid value.
    fn check(&self) -> Result<(), String>;
}

impl RoleSettings for PlacementConfig {
    const ROLE: ProcessRole = ProcessRole::Placement;

    fn check(&self) -> Result<(), String> {
        self.check()
    }
}

impl RoleSettings for StoreConfig {
    const ROLE: ProcessRole = ProcessRole::Store;

    fn check(&self) -> Result<(), String> {
        self.check()
    }
}

/// Checks that the config file `from` keeps the protections of the saved copy. `has_tls_flags` says
/// that the cluster has the certificates of `up --tls`.
///
/// # Errors
/// The file is invalid, or drops TLS or `require_encryption` without naming it.
pub(super) fn check_protections<S: RoleSettings>(
    dir: &Path,
    from: Option<&Path>,
    has_tls_flags: bool,
) -> CliResult {
    let Some(from) = from else { return Ok(()) };
    let new = Layers::of_file(from)?.apply::<S>()?;
    protection::check_replacement(&dir.join(format!("{}.toml", S::ROLE)), &new, has_tls_flags)
        .map_err(|why| CliFailure::error(format!("{}: {why}", from.display())))
}

/// Copies a config file into the data directory, so that the next `up` reuses it. Returns whether
/// it differs from the previous copy.
///
/// # Errors
/// The file cannot be read, or its settings are invalid; no process is started with them.
pub(super) fn save_copy<S: RoleSettings>(dir: &Path, from: Option<&Path>) -> CliResult<bool> {
    let Some(from) = from else { return Ok(false) };
    let layers = Layers::of_file(from)?;
    let text = layers.text().to_owned();
    let invalid = |why: String| CliFailure::error(format!("{}: {why}", from.display()));
    layers.apply::<S>()?.node.check().map_err(invalid)?;
    let path = dir.join(format!("{}.toml", S::ROLE));
    if fs::read_to_string(&path).is_ok_and(|before| before == text) {
        return Ok(false);
    }
    write_durably(&path, text.as_bytes()).map_err(|error| {
        CliFailure::error(format!("cannot write {}: {error}; check the disk", path.display()))
    })?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_validated_and_saved_even_from_the_saved_copy() {
        let dir = tempfile::tempdir().unwrap();
        let given = dir.path().join("my stores.toml");
        let save = |from: &Path| save_copy::<StoreConfig>(dir.path(), Some(from));
        fs::write(&given, "[split]\nconcurrent = 2\n").unwrap();
        assert!(save(&given).unwrap());
        assert!(!save(&given).unwrap(), "the settings are unchanged");
        let saved_path = dir.path().join("store.toml");
        assert!(!save(&saved_path).unwrap());
        assert_eq!(fs::read_to_string(&saved_path).unwrap(), "[split]\nconcurrent = 2\n");
        for (bad, message) in [
            ("[split]\nconcurent = 2\n", "did you mean `split.concurrent`"),
            ("[split]\nconcurrent = 0\n", "my stores.toml: split.concurrent is 0"),
        ] {
            fs::write(&given, bad).unwrap();
            let refused = save(&given).unwrap_err().message;
            assert!(refused.contains(message), "{refused}");
        }
        assert_eq!(fs::read_to_string(&saved_path).unwrap(), "[split]\nconcurrent = 2\n");
    }
}
