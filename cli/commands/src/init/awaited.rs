//! `quorate init --wait-for`: asks nodes whether they have a cluster, and takes no silence for a no.

use futures::future::join_all;
use quorate_client::Dialer;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::{CHECK_TIMEOUT, check_access, send};
use crate::exit::CliResult;

/// The result of asking all nodes once.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Each node has answered that it has no cluster.
    NoCluster,
    /// A node has a cluster.
    HasCluster,
    /// No node has shown a cluster, but these have not answered.
    Waiting(Vec<SilentNode>),
}

/// A node that has not answered.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SilentNode {
    pub(super) address: String,
    pub(super) reason: String,
}

/// The outcome of the call to one address.
struct Answer<'a> {
    address: &'a str,
    /// The advertised address of the node that has no cluster. Empty for releases up to 0.1.7.
    responder: Result<String, Status>,
}

/// Asks each node once. Earlier answers do not count, because a node may have been replaced since.
///
/// # Errors
/// A node rejects the caller.
pub(super) async fn ask(dialer: &Dialer, addresses: &[String]) -> CliResult<Verdict> {
    // With an id of 0, the call would found a cluster.
    let check_for = rand::random::<u64>().max(1);
    let calls = addresses.iter().map(|address| async move {
        let call = async {
            let channel = dialer.dial(address).await.map_err(Status::unavailable)?;
            Ok(send(channel, address, check_for).await?.address)
        };
        let responder = timeout(CHECK_TIMEOUT, call).await;
        let responder = responder.unwrap_or_else(|_| Err(Status::unavailable("no response")));
        Answer { address, responder }
    });
    judge(&join_all(calls).await)
}

fn judge(answers: &[Answer<'_>]) -> CliResult<Verdict> {
    // A pod's name can still lead to its former IP address, which another pod may have by now. The
    // responder's advertised address shows that, unless the nodes are given by other names.
    let is_own = |answer: &Answer<'_>| {
        answer.responder.as_ref().is_ok_and(|it| it.eq_ignore_ascii_case(answer.address))
    };
    let are_advertised = answers.iter().any(is_own);
    let mut silent = Vec::new();
    for answer in answers {
        let reason = match &answer.responder {
            Ok(responder) if is_own(answer) || responder.is_empty() || !are_advertised => continue,
            Ok(responder) => format!("the node that responds there advertises {responder}"),
            Err(status) if status.code() == Code::AlreadyExists => return Ok(Verdict::HasCluster),
            Err(status) => {
                check_access(status)?;
                status.message().to_owned()
            }
        };
        silent.push(SilentNode { address: answer.address.to_owned(), reason });
    }
    Ok(if silent.is_empty() { Verdict::NoCluster } else { Verdict::Waiting(silent) })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges the outcomes of the calls to `a` and `b`.
    fn verdict(a: Result<&str, Code>, b: Result<&str, Code>) -> CliResult<Verdict> {
        let answer = |address, outcome: Result<&str, Code>| {
            let responder = outcome.map(str::to_owned).map_err(|code| Status::new(code, "why"));
            Answer { address, responder }
        };
        judge(&[answer("a", a), answer("b", b)])
    }

    fn waiting_for_b(reason: &str) -> CliResult<Verdict> {
        Ok(Verdict::Waiting(vec![SilentNode { address: "b".into(), reason: reason.into() }]))
    }

    #[test]
    fn only_an_answer_from_each_node_allows_a_new_cluster() {
        assert_eq!(verdict(Ok("a"), Ok("B")), Ok(Verdict::NoCluster));
        for code in [Code::Unavailable, Code::Aborted, Code::Internal] {
            assert_eq!(verdict(Ok("a"), Err(code)), waiting_for_b("why"));
            assert_eq!(verdict(Err(code), Err(Code::AlreadyExists)), Ok(Verdict::HasCluster));
        }
        assert!(verdict(Ok("a"), Err(Code::PermissionDenied)).is_err());
    }

    #[test]
    fn a_node_does_not_answer_for_another() {
        let misdirected = waiting_for_b("the node that responds there advertises a");
        assert_eq!(verdict(Ok("a"), Ok("a")), misdirected);
        assert_eq!(verdict(Ok("public-a"), Ok("public-b")), Ok(Verdict::NoCluster));
        assert_eq!(verdict(Ok("a"), Ok("")), Ok(Verdict::NoCluster), "an older release");
    }
}
