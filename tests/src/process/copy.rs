//! Copies data directories.

use std::path::Path;

/// Copies a directory recursively.
///
/// # Panics
/// On any IO error.
pub fn copy_dir(from: &Path, to: &Path) {
    let copied = (|| {
        std::fs::create_dir_all(to)?;
        for entry in std::fs::read_dir(from)? {
            let entry = entry?;
            let target = to.join(entry.file_name());
            if entry.file_type()?.is_dir() {
                copy_dir(&entry.path(), &target);
            } else {
                std::fs::copy(entry.path(), target)?;
            }
        }
        std::io::Result::Ok(())
    })();
    copied.unwrap_or_else(|error| panic!("{} to {}: {error}", from.display(), to.display()));
}
