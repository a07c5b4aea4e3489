//! The `--read` flag, which selects the replica that serves a read.

use std::time::Duration;

use quorate_client::ReadFrom;

/// Default staleness bound of a stale read.
const DEFAULT_STALENESS: Duration = Duration::from_secs(10);

/// The `--read` flag.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct ReadFromArgs {
    /// Replica to read from: `leader`, `follower` (any other replica, via ReadIndex), `learner` (a
    /// learner if there is one, also via ReadIndex), or `stale:MS` (any replica that is at most MS
    /// milliseconds behind, or a duration such as 2s; `stale` alone means 10s)
    #[arg(long = "read", value_name = "REPLICA", default_value = "leader", value_parser = parse)]
    #[arg(conflicts_with_all = ["txn", "at"])]
    from: ReadFrom,
}

impl ReadFromArgs {
    /// Returns the replica that serves the reads.
    pub(crate) fn replica(self) -> ReadFrom {
        self.from
    }

    /// Returns the given flags that cannot be combined with `--txn`.
    pub(super) fn raw_flags(self) -> &'static [&'static str] {
        if self.from == ReadFrom::Leader { &[] } else { &["--read"] }
    }
}

fn parse(text: &str) -> Result<ReadFrom, String> {
    match text.split_once(':') {
        None if text == "leader" => Ok(ReadFrom::Leader),
        None if text == "follower" => Ok(ReadFrom::Follower),
        None if text == "learner" => Ok(ReadFrom::Learner),
        None if text == "stale" => Ok(ReadFrom::Stale(DEFAULT_STALENESS)),
        Some(("stale", lag)) => crate::duration::milliseconds::<u64>(1..=u64::MAX)(lag)
            .map(|millis| ReadFrom::Stale(Duration::from_millis(millis))),
        None | Some(_) => Err("expected leader, follower, learner, stale, or stale:MS".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_read_flag_is_parsed() {
        assert_eq!(parse("leader"), Ok(ReadFrom::Leader));
        assert_eq!(parse("follower"), Ok(ReadFrom::Follower));
        assert_eq!(parse("learner"), Ok(ReadFrom::Learner));
        assert_eq!(parse("stale"), Ok(ReadFrom::Stale(Duration::from_secs(10))));
        assert_eq!(parse("stale:250"), Ok(ReadFrom::Stale(Duration::from_millis(250))));
        assert_eq!(parse("stale:2s"), parse("stale:2000"));
        for wrong in ["", "anybody", "stale:", "stale:0", "stale:-1", "stale:1x", "leader:5"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
