//! `quorate init --wait-for`: asks nodes whether they have a cluster, and takes no silence for a no.

use futures::future::join_all;
use quorate_client::Dialer;
use tonic::{Code, Status};

use super::{ask_name, check_access, random_id};
use crate::exit::CliResult;

/// The result of asking all nodes once.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Each node has answered that it has no cluster.
    NoCluster,
    /// A node has a cluster.
    HasCluster,
    /// No node has shown a cluster, but these have not answered. Each is given with the reason.
    Waiting(Vec<String>),
}

/// The outcome of the call to one address.
struct Answer<'a> {
    address: &'a str,
    /// The advertised addresses of the nodes there, which have no cluster.
    responders: Result<Vec<String>, Status>,
}

/// Asks each node once. Earlier answers do not count, because a node may have been replaced since.
///
/// # Errors
/// A node rejects the caller.
pub(super) async fn ask(dialer: &Dialer, addresses: &[String]) -> CliResult<Verdict> {
    let check_for = random_id();
    let calls = addresses.iter().map(|address| async move {
        let answers = ask_name(dialer, address, check_for, |_| false).await;
        let responders = answers.map(|all| all.into_iter().map(|it| it.address).collect());
        Answer { address, responders }
    });
    judge(&join_all(calls).await)
}

fn judge(answers: &[Answer<'_>]) -> CliResult<Verdict> {
    // A pod's name can still lead to its former IP address, which another pod may have by now. The
    // responder's advertised address shows that, unless the nodes are given by other names.
    let is_own = |answer: &Answer<'_>| {
        answer.responders.iter().flatten().any(|it| it.eq_ignore_ascii_case(answer.address))
    };
    let are_advertised = answers.iter().any(is_own);
    let mut silent = Vec::new();
    for answer in answers {
        let reason = match &answer.responders {
            Ok(_) if is_own(answer) || !are_advertised => continue,
            Ok(responders) => match responders.first() {
                // A name for several nodes is not the address of any.
                Some(sole) if responders.iter().all(|it| it == sole) => {
                    format!("the node that responds there advertises {sole}")
                }
                Some(_) | None => continue,
            },
            Err(status) if status.code() == Code::AlreadyExists => return Ok(Verdict::HasCluster),
            Err(status) => {
                check_access(status)?;
                status.message().to_owned()
            }
        };
        silent.push(format!("{} ({reason})", answer.address));
    }
    Ok(if silent.is_empty() { Verdict::NoCluster } else { Verdict::Waiting(silent) })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges the outcomes of the calls to `a` and `b`.
    fn verdict(a: Result<&str, Code>, b: Result<&str, Code>) -> CliResult<Verdict> {
        let answer = |address, outcome: Result<&str, Code>| {
            let responders = outcome.map(|all| all.split(',').map(str::to_owned).collect());
            Answer { address, responders: responders.map_err(|code| Status::new(code, "why")) }
        };
        judge(&[answer("a", a), answer("b", b)])
    }

    fn waiting_for_b(reason: &str) -> CliResult<Verdict> {
        Ok(Verdict::Waiting(vec![format!("b ({reason})")]))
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
        assert_eq!(verdict(Ok("a"), Ok("a,c")), Ok(Verdict::NoCluster), "a name for several");
    }
}
