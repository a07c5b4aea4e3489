//! Asks all nodes behind one name whether they have a cluster.
//!
//! A name may have an address for each node, and a node may have both an IPv4 and an IPv6 address
//! while it listens on only one. So the name has answered once all its addresses of one family
//! have, provided that the other family has no more.

use std::net::SocketAddr;

use futures::future::join_all;
use quorate_client::Dialer;
use quorate_proto::wire::placement::{InitRequest, InitResponse};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::{CHECK_TIMEOUT, send};

/// The outcome of the call to one address of a name.
type Outcome = (SocketAddr, Result<InitResponse, Status>);

/// Asks each address of `name` once, on behalf of the node with the id `check_for`, which must not
/// be 0. Addresses for which `is_caller` holds need not answer. Returns the answers.
///
/// # Errors
/// A node has a cluster (`ALREADY_EXISTS`), handles another such request (`ABORTED`), rejects the
/// caller or does not respond.
pub async fn ask_name(
    dialer: &Dialer,
    name: &str,
    check_for: u64,
    is_caller: impl Fn(SocketAddr) -> bool,
) -> Result<Vec<InitResponse>, Status> {
    let resolved = timeout(CHECK_TIMEOUT, dialer.resolve(name)).await;
    let resolved = resolved.map_err(|_| Status::unavailable("no response from DNS"))?;
    let (sockets, dialer) = resolved.map_err(|error| Status::unavailable(error.to_string()))?;
    let dialer = &dialer;
    let request = InitRequest { check_for, ..InitRequest::default() };
    let ask = |socket: SocketAddr| async move {
        let call = async {
            let channel = dialer.dial(&socket.to_string()).await.map_err(Status::unavailable)?;
            send(channel, name, request).await
        };
        let result = timeout(CHECK_TIMEOUT, call).await;
        (socket, result.unwrap_or_else(|_| Err(Status::unavailable("no response"))))
    };
    let outcomes = join_all(sockets.into_iter().map(ask)).await;
    judge(name, outcomes, is_caller)
}

/// Returns whether a node has objected to a new cluster, as opposed to not having answered.
pub fn is_objection(status: &Status) -> bool {
    matches!(status.code(), Code::AlreadyExists | Code::Aborted)
}

fn judge(
    name: &str,
    outcomes: Vec<Outcome>,
    is_caller: impl Fn(SocketAddr) -> bool,
) -> Result<Vec<InitResponse>, Status> {
    let count = |is_ipv6| outcomes.iter().filter(|(it, _)| it.is_ipv6() == is_ipv6).count();
    let counts = [count(false), count(true)];
    let nodes = counts[0].max(counts[1]);
    let mut answers = Vec::new();
    let mut silent = [Vec::new(), Vec::new()];
    for (socket, result) in outcomes {
        match result {
            Ok(answer) => answers.push(answer),
            Err(status) if is_objection(&status) => return Err(status),
            Err(_) if is_caller(socket) => {}
            Err(status) => silent[usize::from(socket.is_ipv6())].push((socket, status)),
        }
    }
    // A name that a node advertises stands for that node alone, however many addresses it has.
    if answers.iter().any(|answer| answer.address.eq_ignore_ascii_case(name)) {
        return Ok(answers);
    }
    let families = silent.into_iter().zip(counts).filter(|(_, count)| *count == nodes);
    let silent = families.map(|(silent, _)| silent).min_by_key(Vec::len).unwrap_or_default();
    match silent.as_slice() {
        [] => Ok(answers),
        [(_, status), ..] if nodes == 1 => Err(status.clone()),
        [(_, status), ..] => {
            let hosts = Vec::from_iter(silent.iter().map(|(socket, _)| socket.ip().to_string()));
            Err(Status::new(
                status.code(),
                format!("at {}: {}", hosts.join(", "), status.message()),
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges the name `all`. Each word is an address, `=`, and the name that the node there
    /// advertises, or else `silent` or `member`. The caller is at 127.0.0.9.
    fn verdict(outcomes: &str) -> Result<usize, Code> {
        let parse = |word: &str| {
            let (host, outcome) = word.split_once('=').unwrap();
            let result = match outcome {
                "silent" => Err(Status::unavailable("refused")),
                "member" => Err(Status::already_exists("")),
                name => Ok(InitResponse { address: name.to_owned(), ..InitResponse::default() }),
            };
            (SocketAddr::new(host.parse().unwrap(), 1), result)
        };
        let is_caller = |socket: SocketAddr| socket.to_string() == "127.0.0.9:1";
        let judged = judge("all", outcomes.split(' ').map(parse).collect(), is_caller);
        judged.map(|answers| answers.len()).map_err(|status| status.code())
    }

    #[test]
    fn every_node_of_a_name_must_answer_but_only_in_one_family() {
        let waits = Err(Code::Unavailable);
        for (outcomes, expected) in [
            ("127.0.0.1=a 127.0.0.2=b", Ok(2)),
            ("127.0.0.1=a 127.0.0.2=silent", waits),
            ("127.0.0.1=a 127.0.0.9=silent", Ok(1)),
            ("127.0.0.1=a ::1=silent", Ok(1)),
            ("127.0.0.1=silent ::1=a", Ok(1)),
            ("127.0.0.1=silent ::1=silent", waits),
            ("127.0.0.1=a 127.0.0.2=b ::1=silent ::2=silent", Ok(2)),
            ("127.0.0.1=a 127.0.0.2=silent ::1=a ::2=silent", waits),
            ("127.0.0.1=a ::1=a ::2=silent", waits),
            ("127.0.0.1=all ::1=silent ::2=silent", Ok(1)),
            ("127.0.0.1=all 127.0.0.2=silent ::1=member", Err(Code::AlreadyExists)),
        ] {
            assert_eq!(verdict(outcomes), expected, "{outcomes}");
        }
    }
}
