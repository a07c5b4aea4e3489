//! Copies data directories.

use std::path::Path;

/// Copies a directory recursively. Skips the files that a running server deletes meanwhile; for a
/// consistent copy, stop or pause the server.
///
/// # Panics
/// On any other IO error.
pub fn copy_dir(from: &Path, to: &Path) {
    let copied = (|| {
        std::fs::create_dir_all(to)?;
        for entry in std::fs::read_dir(from)? {
            let entry = entry?;
            let target = to.join(entry.file_name());
            if entry.file_type()?.is_dir() {
                copy_dir(&entry.path(), &target);
            } else if let Err(error) = std::fs::copy(entry.path(), target)
                && error.kind() != std::io::ErrorKind::NotFound
            {
                return Err(error);
            }
        }
        std::io::Result::Ok(())
    })();
    copied.unwrap_or_else(|error| panic!("{} to {}: {error}", from.display(), to.display()));
}
