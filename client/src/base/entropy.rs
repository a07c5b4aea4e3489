//! Random numbers for ids that must differ between processes.

use rand::{TryRng as _, rngs::SysRng};

/// Returns a random number from the operating system. Forked children would all continue the same
/// sequence of `rand::random`, and stores would take their writes for repetitions of each other.
pub(crate) fn random() -> u64 {
    SysRng.try_next_u64().unwrap_or_else(|_| rand::random())
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};

    use super::*;

    #[test]
    fn a_forked_child_draws_other_numbers_than_its_parent() {
        // Seeds the thread's generator, if one is used.
        random();
        let (mut reader, mut writer) = std::io::pipe().unwrap();
        // SAFETY: the child takes no lock, and exits without running destructors.
        let child = unsafe { libc::fork() };
        if child == 0 {
            let _ = writer.write_all(&random().to_be_bytes());
            // SAFETY: as above.
            unsafe { libc::_exit(0) };
        }
        drop(writer);
        let mut drawn = [0; 8];
        reader.read_exact(&mut drawn).unwrap();
        // SAFETY: the status may be null.
        assert_eq!(unsafe { libc::waitpid(child, std::ptr::null_mut(), 0) }, child);
        assert_ne!(u64::from_be_bytes(drawn), random());
    }
}
