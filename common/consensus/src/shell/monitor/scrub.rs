//! The background scrub: reads every SST file at a limited rate and verifies its checksums.
//!
//! The engine lists damage to region data in [`Engine::damage`], where the store finds it. Damage
//! to the Raft log or to metadata that the engine cannot repair is reported to placement as a
//! persistent health condition of this node.

use std::sync::{Arc, Weak};
use std::thread::sleep;
use std::time::Duration;

use quorate_engine::{Engine, EngineError, ScrubStep};
use quorate_server::machine::Machine;

use super::Monitor;

/// Delay before the first pass, so that it does not compete with log replay at startup.
const FIRST_PASS: Duration = Duration::from_secs(10);
/// Bytes verified in one step.
const STEP_BYTES: u64 = 1 << 20;
/// The rate limit within a pass, on a small machine.
const BYTES_PER_SECOND: u64 = 8 << 20;
/// The pause after a pass is this many times as long as the pass, but at least [`MIN_PAUSE`].
const PAUSE_FACTOR: u32 = 20;
const MIN_PAUSE: Duration = Duration::from_secs(60);

/// Scrubs until the engine is closed. Blocks the calling thread.
pub(super) fn run(monitor: &Arc<Monitor>, engine: &Weak<dyn Engine>) {
    let mut pace = ScrubPace::new(BYTES_PER_SECOND * Machine::current().scale());
    sleep(FIRST_PASS);
    while let Some(result) = engine.upgrade().map(|engine| engine.scrub(STEP_BYTES)) {
        match result {
            Ok(step) => {
                monitor.scrub.bytes.add(step.bytes);
                monitor.scrub.passes.add(step.pass_complete.into());
                sleep(pace.pause_after(&step));
            }
            Err(EngineError::Closed) => return,
            Err(EngineError::Corrupt { what, reason }) => {
                let text =
                    format!("has damage that it cannot repair ({what}: {reason}); replace it");
                monitor.set_damage("scrub", Some(text));
                sleep(MIN_PAUSE);
            }
            Err(error) => {
                tracing::warn!(%error, "a scrub step failed");
                sleep(MIN_PAUSE);
            }
        }
    }
}

/// Decides how long the scrub pauses.
#[derive(Debug)]
struct ScrubPace {
    bytes_per_second: u64,
    /// Duration of the current pass so far, at the rate limit.
    pass_duration: Duration,
}

impl ScrubPace {
    fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second, pass_duration: Duration::ZERO }
    }

    fn pause_after(&mut self, step: &ScrubStep) -> Duration {
        let pause = Duration::from_secs_f64(
            (step.bytes + step.lookup_bytes) as f64 / self.bytes_per_second as f64,
        );
        self.pass_duration += pause;
        if step.pass_complete {
            (std::mem::take(&mut self.pass_duration) * PAUSE_FACTOR).max(MIN_PAUSE)
        } else {
            pause
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_keeps_to_the_rate_and_a_longer_pass_is_followed_by_a_longer_pause() {
        let mut pace = ScrubPace::new(BYTES_PER_SECOND);
        let mut pause = |mib: u64, pass_complete| {
            pace.pause_after(&ScrubStep {
                bytes: mib << 19,
                lookup_bytes: mib << 19,
                pass_complete,
            })
            .as_secs()
        };
        assert_eq!([pause(80, false), pause(80, true), pause(1, true)], [10, 400, 60]);
    }
}
