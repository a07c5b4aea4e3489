//! Checks for the CPU features that the storage engine requires (see `.cargo/config.toml`).

use quorate_commands::exit::CliResult;

/// Checks that the CPU has the features that the engine was compiled for.
///
/// # Errors
/// The CPU lacks SSE 4.2 or PCLMULQDQ, as models from before 2010 and some virtual CPUs do.
#[cfg(target_arch = "x86_64")]
pub(crate) fn check() -> CliResult {
    use std::arch::is_x86_feature_detected;

    use quorate_commands::exit::CliFailure;

    // The C++ flags that cargo set for this target.
    let flags = [
        option_env!("CXXFLAGS_x86_64_unknown_linux_gnu"),
        option_env!("CXXFLAGS_x86_64_unknown_linux_musl"),
        option_env!("CXXFLAGS_x86_64_apple_darwin"),
    ];
    let needed = flags.iter().flatten().any(|flags| flags.contains("-msse4.2"));
    if !needed || (is_x86_feature_detected!("sse4.2") && is_x86_feature_detected!("pclmulqdq")) {
        return Ok(());
    }
    Err(CliFailure::error(
        "this CPU lacks SSE 4.2 with PCLMULQDQ, which the storage engine was compiled for; \
         use a CPU from 2010 or later (in a virtual machine, pass the host's CPU model through), \
         or remove the flags from .cargo/config.toml and rebuild",
    ))
}

/// Does nothing, because other architectures need no special features.
#[cfg(not(target_arch = "x86_64"))]
pub(crate) fn check() -> CliResult {
    Ok(())
}
