//! Asks placement's members one by one, to say who answers while no leader does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use quorate_advice::node_name;
use quorate_client::Dialer;
use quorate_proto::metadata::KNOWN_MEMBERS;
use quorate_proto::wire::pdpb::pd_client::PdClient;
use quorate_proto::wire::pdpb::{GetMembersRequest, Member};
use quorate_proto::wire::placement::ResilienceRequest;
use quorate_proto::wire::placement::resilience_client::ResilienceClient;
use tokio::time::{Instant, timeout_at};

use crate::names::without_scheme;

/// The time for all calls together. It comes on top of a command's timeout.
const TIMEOUT: Duration = Duration::from_millis(800);

/// What a process says about placement.
struct Answer {
    /// The addresses of the members.
    members: Vec<String>,
    has_seat: bool,
    leader: Option<String>,
}

/// Describes who answers among `addresses` and the members that they name. Returns `None` if no
/// process of a cluster answers, or if a leader does.
pub(crate) async fn roll_call(dialer: &Dialer, addresses: &[String]) -> Option<String> {
    describe(&ask_all(dialer, addresses).await)
}

/// Returns whether each of `addresses`, and each member that they name, answers.
pub async fn who_answers(dialer: &Dialer, addresses: &[String]) -> BTreeMap<String, bool> {
    let answers = ask_all(dialer, addresses).await.into_iter();
    answers.map(|(address, answer)| (address, answer.is_some())).collect()
}

async fn ask_all(dialer: &Dialer, addresses: &[String]) -> BTreeMap<String, Option<Answer>> {
    let deadline = Instant::now() + TIMEOUT;
    let call = move |address: String| async move { (ask(dialer, &address).await, address) };
    let (mut answers, mut calls) = (BTreeMap::new(), FuturesUnordered::new());
    let mut named: Vec<String> = addresses.iter().map(|url| without_scheme(url)).collect();
    loop {
        for address in named {
            answers.entry(address.clone()).or_insert_with(|| {
                calls.push(call(address));
                None
            });
        }
        let Ok(Some((answer, address))) = timeout_at(deadline, calls.next()).await else {
            return answers;
        };
        named = answer.as_ref().map(|it| it.members.clone()).unwrap_or_default();
        answers.insert(address, answer);
    }
}

async fn ask(dialer: &Dialer, address: &str) -> Option<Answer> {
    let channel = dialer.dial(address).await.ok()?;
    // A node without a seat would relay `GetMembers`, but refuses this call itself.
    let (mut own, mut pd) = (ResilienceClient::new(channel.clone()), PdClient::new(channel));
    let without_seat = async {
        let refusal = own.measure(ResilienceRequest::default()).await.err()?;
        let members = refusal.metadata().get(KNOWN_MEMBERS)?.to_str().ok()?;
        let members = members.split_terminator(',').map(str::to_owned).collect();
        Some(Answer { members, has_seat: false, leader: None })
    };
    let with_seat = async {
        let response = pd.get_members(GetMembersRequest::default()).await.ok()?.into_inner();
        let address_of =
            |member: &Member| member.client_urls.first().map(|url| without_scheme(url));
        let members = response.members.iter().filter_map(address_of).collect();
        Some(Answer {
            members,
            has_seat: true,
            leader: response.leader.as_ref().and_then(address_of),
        })
    };
    tokio::select! {
        Some(answer) = without_seat => Some(answer),
        Some(answer) = with_seat => Some(answer),
        else => None,
    }
}

fn describe(answers: &BTreeMap<String, Option<Answer>>) -> Option<String> {
    let members: BTreeSet<&String> =
        answers.values().flatten().flat_map(|it| &it.members).collect();
    let (mut rows, mut silent, mut answered) = (String::new(), Vec::new(), 0);
    let width = answers.keys().map(|address| node_name(address).len()).max()?;
    for (address, answer) in answers {
        let (name, is_member) = (node_name(address), members.contains(address));
        answered += usize::from(is_member && answer.as_ref().is_some_and(|it| it.has_seat));
        silent.extend((is_member && answer.is_none()).then_some(name));
        let state = match answer {
            None => "did not answer".to_owned(),
            Some(Answer { has_seat: false, .. }) => {
                "answered, and has no placement seat".to_owned()
            }
            Some(Answer { leader: None, .. }) => "answered, and knows no leader".to_owned(),
            Some(Answer { leader: Some(leader), .. }) if leader == address => return None,
            Some(Answer { leader: Some(leader), .. }) => {
                format!("answered, and follows {}", node_name(leader))
            }
        };
        rows += &format!("  {name:width$}  {state}\n");
    }
    let (total, has_leader) =
        (members.len(), answers.values().flatten().any(|it| it.leader.is_some()));
    let advice = match &silent[..] {
        [] => "check the members' logs, and the network between them".to_owned(),
        names => format!("start {}, or check the network", names.join(", ")),
    };
    let caution = match answered * 2 <= total && !has_leader {
        true => {
            "; the other members may still be serving behind a broken link. Do not use \
             `quorate recover placement` unless their disks are lost"
        }
        false => "",
    };
    let summary =
        format!("placement has no reachable leader: {answered} of {total} members answered");
    (total > 0).then(|| format!("{summary}\n{rows}{advice}{caution}"))
}
