//! Fake DNS for selected processes, independent of the host's configuration.
//!
//! An `LD_PRELOAD` library overrides `getaddrinfo` so that every name under `quorate.test` resolves
//! without a DNS query: to 127.0.0.1, unless a test points it elsewhere.

use std::io::{self, Error};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{TestProcess, preload, program};

/// Source of the preloaded library.
const SOURCE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdlib.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

int getaddrinfo(const char *name, const char *port, const struct addrinfo *hints,
                struct addrinfo **found) {
    int (*system_lookup)(const char *, const char *, const struct addrinfo *, struct addrinfo **);
    *(void **)&system_lookup = dlsym(RTLD_NEXT, "getaddrinfo");
    char path[4096], address[64] = {0};
    snprintf(path, sizeof path, "%s/%s", RECORDS, name ? name : "");
    int has_record = readlink(path, address, sizeof address - 1) > 0;
    if (name && (has_record || strstr(name, ".quorate.test"))) {
        if (getenv("FAKE_DNS_OUTSIDE")) return EAI_NONAME;
        name = has_record ? address : "127.0.0.1";
    }
    return system_lookup(name, port, hints, found);
}
"#;

/// A preloadable library that resolves `*.quorate.test` to the loopback address.
pub struct FakeDns {
    library: PathBuf,
    /// The directory of records, each a symbolic link from a name to its IP address.
    records: PathBuf,
}

impl FakeDns {
    /// Builds the library in `home`.
    ///
    /// # Errors
    /// If there is no C compiler or the binary does not load the library.
    pub fn new(home: &Path) -> io::Result<FakeDns> {
        let source = format!("#define RECORDS \"{}\"{SOURCE}", home.display());
        let dns =
            FakeDns { library: preload::build(home, "names", &source)?, records: home.to_owned() };
        // A statically linked binary would query the real name servers.
        let mut command = program::command(home);
        dns.install_in_command(&mut command);
        let loaded = command.env("LD_TRACE_LOADED_OBJECTS", "1").arg("--version").output()?;
        if !String::from_utf8_lossy(&loaded.stdout).contains("names.so") {
            return Err(Error::other("the binary ignores LD_PRELOAD"));
        }
        Ok(dns)
    }

    /// Makes `name`, in any domain, resolve to `ip` from now on.
    ///
    /// # Panics
    /// If the record cannot be written.
    pub fn point(&self, name: &str, ip: &str) {
        let staged = self.records.join("staged-record");
        std::os::unix::fs::symlink(ip, &staged).expect("a new record");
        std::fs::rename(staged, self.records.join(name)).expect("a replaced record");
    }

    /// Preloads the library into a process from its next start.
    pub fn install(&self, node: &mut TestProcess) {
        node.preload(&self.library);
    }

    /// Makes the names unknown to a command, as if it ran outside the cluster's network.
    pub fn hide_from(&self, command: &mut Command) {
        self.install_in_command(command.env("FAKE_DNS_OUTSIDE", "1"));
    }

    /// Preloads the library into a command.
    pub fn install_in_command(&self, command: &mut Command) {
        command.env("LD_PRELOAD", &self.library);
    }
}
