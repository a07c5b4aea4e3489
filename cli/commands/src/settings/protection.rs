//! What a data directory remembers of its last start: TLS and `require_encryption`
//! (`docs/design/routing.md#closed-by-default`).
//!
//! Each is an empty file, which earlier releases ignore, and which cannot be damaged. A node's
//! saved settings count too, because earlier releases wrote only those.

use std::path::{Path, PathBuf};

use quorate_engine::{remove_durably, write_durably};
use toml::{Table, Value};

use super::network::TlsChoice;
use super::node::SAVED_FILE;
use super::{Layered, Layers, Origin, REQUIRE_ENCRYPTION, Settings, file, get};

const TLS_FILE: &str = "REQUIRE_TLS";
const ENCRYPTION_FILE: &str = "REQUIRE_ENCRYPTION";
/// The subdirectories of a node, which are data directories themselves.
const PARTS: [&str; 2] = ["store", "placement"];

/// The protections of a process that may start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Protection {
    requires_tls: bool,
    requires_encryption: bool,
    is_insecure: bool,
}

impl Protection {
    /// Checks that a process may start with these settings. Changes nothing.
    ///
    /// # Errors
    /// The directory would lose TLS, or a listen address is refused.
    pub fn check<S: Settings>(layered: &Layered<S>) -> Result<Self, String> {
        let mut requires_tls = false;
        if let Some(network) = layered.node.network()? {
            if let Some(dir) = layered.node.dir()
                && network.tls == TlsChoice::Unset
                && find(dir, TLS_FILE, saved_with_tls).is_some()
            {
                return Err(format!(
                    "{} last ran with TLS, but these settings name no certificate: add {}. To turn \
                     TLS off instead, clear any roles while it still runs with TLS, and then add \
                     --tls-mode allow",
                    dir.display(),
                    network.tls_flags
                ));
            }
            network.check(layered.is_insecure())?;
            requires_tls = network.tls == TlsChoice::Required;
        }
        Ok(Self {
            requires_tls,
            requires_encryption: layered.requires_encryption(),
            is_insecure: layered.is_insecure(),
        })
    }

    /// Returns the value of `insecure`.
    pub fn is_insecure(self) -> bool {
        self.is_insecure
    }

    /// Durably records the protections. The process must hold the lock of `dir`, so that a start
    /// that fails before then changes nothing.
    ///
    /// # Errors
    /// A file cannot be created or removed.
    pub fn record(self, dir: &Path) -> Result<(), String> {
        for (name, is_set) in
            [(TLS_FILE, self.requires_tls), (ENCRYPTION_FILE, self.requires_encryption)]
        {
            let path = dir.join(name);
            let changed = if !is_set {
                with_parts(dir).try_for_each(|dir| remove_durably(&dir.join(name)))
            } else if path.exists() {
                Ok(())
            } else {
                write_durably(&path, b"")
            };
            changed.map_err(|error| format!("cannot update {}: {error}", path.display()))?;
        }
        Ok(())
    }
}

/// Returns the layer that keeps `require_encryption` set, if `dir` last ran with it.
pub(super) fn encryption_layer(dir: &Path) -> Option<(PathBuf, String)> {
    let is_saved = |saved: &Table| get(saved, REQUIRE_ENCRYPTION) == Some(&Value::Boolean(true));
    Some((find(dir, ENCRYPTION_FILE, is_saved)?, format!("{REQUIRE_ENCRYPTION} = true\n")))
}

/// Checks that the settings `new` drop no protection of the file `old` without naming it.
/// `has_tls_flags` says that the processes get their certificates from flags.
///
/// # Errors
/// The message says what to add to the new settings.
pub(crate) fn check_replacement<S: Settings>(
    old: &Path,
    new: &Layered<S>,
    has_tls_flags: bool,
) -> Result<(), String> {
    let Ok(old) = Layers::of_file(old).and_then(Layers::apply::<S>) else { return Ok(()) };
    let choice = |settings: &S| settings.network().ok().flatten().map(|network| network.tls);
    if !has_tls_flags
        && choice(&old.node) == Some(TlsChoice::Required)
        && choice(&new.node) == Some(TlsChoice::Unset)
    {
        return Err("the cluster has TLS, but this file names no certificate: keep the section \
                    `tls`. To turn TLS off, set tls.mode to \"prefer\" and then to \"allow\" first, \
                    each with a `quorate rolling-restart`"
            .to_owned());
    }
    let is_named =
        new.settings.iter().any(|it| it.key == REQUIRE_ENCRYPTION && it.origin != Origin::Default);
    if old.requires_encryption() && !is_named {
        return Err(format!(
            "the cluster has {REQUIRE_ENCRYPTION}, but this file lacks it: set it to true or false"
        ));
    }
    Ok(())
}

/// Returns the file that shows that `dir` has a protection: one named `marker`, or a node's
/// settings for which `is_saved` holds.
fn find(dir: &Path, marker: &str, is_saved: impl Fn(&Table) -> bool) -> Option<PathBuf> {
    let is_node = |dir: &Path| dir.join(SAVED_FILE).exists() && with_parts(dir).count() > 1;
    let dir = dir.canonicalize().ok()?;
    // A separate process may run on a part of a node's directory.
    let is_part = PARTS.iter().any(|part| dir.ends_with(part));
    let parent = dir.parent().filter(|parent| is_part && is_node(parent));
    let dirs = with_parts(&dir).chain(parent.map(Path::to_owned));
    dirs.map(|dir| dir.join(marker)).find(|path| path.exists()).or_else(|| {
        let path = parent.or(Some(&*dir).filter(|dir| is_node(dir)))?.join(SAVED_FILE);
        let saved = toml::from_str(&file::read(&path).ok()?).ok()?;
        is_saved(&saved).then_some(path)
    })
}

/// Returns `dir`, and those of a node's subdirectories that it has.
fn with_parts(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let parts = PARTS.iter().map(move |part| dir.join(part)).filter(|part| part.is_dir());
    std::iter::once(dir.to_owned()).chain(parts)
}

/// Returns whether a node's saved settings require TLS. This accepts keys of any release.
fn saved_with_tls(saved: &Table) -> bool {
    let text = |key| get(saved, key).and_then(Value::as_str).filter(|text| !text.is_empty());
    text("tls.dir").or(text("tls.ca")).is_some()
        && text("tls.mode").is_none_or(|mode| mode == "require")
}

#[cfg(test)]
#[path = "protection_tests.rs"]
mod tests;
