//! Host names that are known to some processes, whatever this machine is called.
//!
//! A small library that is loaded into the process answers for the system's `getaddrinfo`: every name
//! below `quorate.test` is the loopback address, and no name server is asked.

use std::io::{self, Error};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{TestProcess, preload, program};

/// What is loaded.
const SOURCE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <string.h>

int getaddrinfo(const char *name, const char *port, const struct addrinfo *hints,
                struct addrinfo **found) {
    int (*system_lookup)(const char *, const char *, const struct addrinfo *, struct addrinfo **);
    *(void **)&system_lookup = dlsym(RTLD_NEXT, "getaddrinfo");
    if (name && strstr(name, ".quorate.test")) name = "127.0.0.1";
    return system_lookup(name, port, hints, found);
}
"#;

/// See the module.
pub struct HostNames {
    library: PathBuf,
}

impl HostNames {
    /// The names, for the processes that are given them.
    ///
    /// # Errors
    /// There is no C compiler, or the program loads no such library.
    pub fn new(home: &Path) -> io::Result<HostNames> {
        let names = HostNames { library: preload::build(home, "names", SOURCE)? };
        // A program that is linked statically would ask the name servers of this machine.
        let mut command = program::command(home);
        names.give_command(&mut command);
        let loaded = command.env("LD_TRACE_LOADED_OBJECTS", "1").arg("--version").output()?;
        if !String::from_utf8_lossy(&loaded.stdout).contains("names.so") {
            return Err(Error::other("the program loads no library"));
        }
        Ok(names)
    }

    /// A process knows them from its next start on.
    pub fn give(&self, node: &mut TestProcess) {
        node.set_variable("LD_PRELOAD", &self.library);
    }

    /// A command knows them.
    pub fn give_command(&self, command: &mut Command) {
        command.env("LD_PRELOAD", &self.library);
    }
}
