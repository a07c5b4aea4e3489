//! The lag of continuous backups, derived from the GC hold that each `backup stream` moves to the
//! end of its stored log.

use quorate_commands::output;
use quorate_proto::Tso;
use quorate_proto::access::BACKUP_SERVICE;
use quorate_proto::wire::placement::GcHoldEntry;
use serde_json::{Value, json};

/// The holds of the backup streams. The last ones are kept after they expire, so that a backup that
/// has stopped does not look like one that was never set up.
#[derive(Default)]
pub(super) struct BackupStreams(Vec<GcHoldEntry>);

impl BackupStreams {
    /// Takes all current holds and placement's time, and describes the streams.
    pub(super) fn update(&mut self, mut holds: Vec<GcHoldEntry>, now_ms: u64) -> Value {
        let prefix = format!("{BACKUP_SERVICE}stream ");
        holds.retain(|hold| hold.name.starts_with(&prefix));
        let holds_gc = !holds.is_empty();
        if holds_gc {
            self.0 = holds;
        }
        let stream = |hold: &GcHoldEntry| {
            let until_ms = Tso(hold.safe_point).physical_ms();
            json!({
                "name": hold.name,
                "stored_until": output::utc_time(until_ms),
                "lag_ms": now_ms.saturating_sub(until_ms),
                "holds_gc": holds_gc,
            })
        };
        self.0.iter().map(stream).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_of_a_stream_keeps_growing_after_its_hold_expires() {
        let safe_point = Tso::of_ms(1_000).0;
        let hold = |name: &str| GcHoldEntry { name: name.into(), safe_point, ..Default::default() };
        let mut streams = BackupStreams::default();
        assert_eq!(streams.update(vec![hold("backup 7"), hold("cdc")], 2_000), json!([]));
        for (holds, now_ms, expected) in [
            (vec![hold("backup stream 7")], 3_000, json!([2_000, true])),
            (Vec::new(), 9_000, json!([8_000, false])),
        ] {
            let shown = streams.update(holds, now_ms);
            assert_eq!(json!([shown[0]["lag_ms"], shown[0]["holds_gc"]]), expected);
        }
    }
}
