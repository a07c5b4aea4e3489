//! Holds a sequence of calls to one `--timeout` if their client must outlive it.

use std::time::{Duration, Instant};

use crate::exit::{CliFailure, CliResult};

/// Lets a call that has used the whole timeout fail first, because its error names the cause.
const GRACE: Duration = Duration::from_millis(750);

/// A time limit that several steps of a command share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cutoff {
    started_at: Instant,
    limit: Option<Duration>,
}

impl Cutoff {
    /// Starts the limit now. With `None`, only the steps' own deadlines apply.
    pub(crate) fn after(limit: Option<Duration>) -> Self {
        Self { started_at: Instant::now(), limit }
    }

    /// Runs a step, which must be safe to abandon, for the time that is left.
    ///
    /// # Errors
    /// The step fails, or the time runs out.
    pub(crate) async fn run<T, E: Into<CliFailure>>(
        self,
        step: impl Future<Output = Result<T, E>>,
    ) -> CliResult<T> {
        let Some(limit) = self.limit else { return step.await.map_err(Into::into) };
        match tokio::time::timeout_at((self.started_at + limit + GRACE).into(), step).await {
            Ok(result) => result.map_err(Into::into),
            Err(_) => Err(CliFailure::unavailable(format!(
                "the cluster did not respond within {limit:?}: `quorate status` shows its state"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::Code;

    #[tokio::test]
    async fn a_later_step_gets_no_time_of_its_own() {
        let cutoff = Cutoff::after(Some(Duration::from_millis(1)));
        let hung = cutoff.run(std::future::pending::<CliResult>()).await;
        assert_eq!(hung.map_err(|failure| failure.code), Err(Code::Unavailable));
        let brief = async {
            tokio::time::sleep(GRACE / 2).await;
            CliResult::Ok(())
        };
        assert!(cutoff.run(brief).await.is_err());
    }
}
