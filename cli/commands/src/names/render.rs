//! Prints subjects under names that resolve to them.

use std::collections::BTreeSet;

use quorate_advice::node_name;
use quorate_proto::NodeId;
use quorate_proto::phrase::Subject;
use quorate_proto::wire::placement::Mention;

use super::resolve::{Intent, is_id, is_member_name, member_id, store_id};
use super::{Names, Presence, Process};
use crate::exit::CliFailure;
use crate::id;

/// Words that stand for several processes, in arguments or in conditions.
const RESERVED: [&str; 4] = ["store", "stores", "placement", "network"];

impl Names {
    /// Returns a subject's name for people: `db2`, `placement on db2`, `former db2`, or its id.
    pub fn name(&self, subject: impl Into<Subject>) -> String {
        let subject = subject.into();
        self.as_node(subject).unwrap_or_else(|| self.id(subject))
    }

    /// Returns the name of the whole process in a `process` field of placement.
    pub(crate) fn process_name(&self, process: &str) -> String {
        let known = self.subject(process).and_then(|subject| self.get(subject));
        known.map_or_else(|| process.to_owned(), |it| self.name(it.subject))
    }

    /// Returns a name for an advised command. Destructive commands accept it, and it needs no
    /// quotes in a shell.
    pub(crate) fn argument(&self, subject: impl Into<Subject>) -> String {
        let subject = subject.into();
        let is_usable = |name: &String| {
            !name.contains(['[', ' ']) && self.means(name, subject, Intent::Destroy)
        };
        self.as_node(subject).filter(is_usable).unwrap_or_else(|| self.id(subject))
    }

    /// Shows the mentioned nodes under their names, and annotates any other ids.
    pub fn render(&self, text: &str, mentions: &[Mention]) -> String {
        let (mut named, mut ids, mut at) = (String::new(), BTreeSet::new(), 0);
        for mention in mentions {
            let (start, end) = (mention.start as usize, mention.end as usize);
            let (Some(before), Some(id)) = (text.get(at..start), text.get(start..end)) else {
                continue;
            };
            ids.extend(ids_in(before));
            named += before;
            named += self.as_node(mention.into()).as_deref().unwrap_or(id);
            at = end;
        }
        ids.extend(ids_in(&text[at..]));
        named += &text[at..];
        let is_named = |id: Subject| {
            let process = |subject| self.get(subject).map(|it| it.subject);
            mentions.iter().any(|it| Some(Subject::from(it)) == process(id).filter(|it| *it != id))
        };
        // `placement-1 on db1` needs no explanation.
        ids.retain(|id| !is_named(*id));
        match self.explain(ids) {
            Some(legend) => format!("{named} ({legend})"),
            None => named,
        }
    }

    /// Appends the [legend](Self::legend) to a text that has no mentions. No word is replaced,
    /// because a zone, a key or a host can look like an id.
    pub(crate) fn annotate(&self, text: &str) -> String {
        self.render(text, &[])
    }

    /// Annotates the message of a failure.
    pub(crate) fn failure(&self, error: impl Into<CliFailure>) -> CliFailure {
        let mut failure: CliFailure = error.into();
        failure.message = self.annotate(&failure.message);
        failure
    }

    /// Says which nodes have the ids in `text`, if any do: `s1 is db1, s2 is db2`.
    pub(crate) fn legend(&self, text: &str) -> Option<String> {
        self.explain(ids_in(text).collect())
    }

    /// Returns the legend for these ids.
    pub(crate) fn explain(&self, ids: BTreeSet<Subject>) -> Option<String> {
        let entries = ids.into_iter().filter_map(|id| {
            let name = self.as_node(self.get(id)?.subject)?;
            Some(match id {
                Subject::Store(_) => format!("{id} is {name}"),
                Subject::Member(_) => format!("{id} is on {name}"),
            })
        });
        Some(entries.collect::<Vec<_>>().join(", ")).filter(|legend| !legend.is_empty())
    }

    /// Describes one meaning of an ambiguous name.
    pub(super) fn describe(&self, process: &Process) -> String {
        let state = match process.presence {
            Presence::Removed => "removed from",
            Presence::Displaced => "formerly at",
            Presence::Silent => "last seen at",
            Presence::Running => "running at",
        };
        let address = process.node.as_ref().unwrap_or(&process.address);
        format!("{} ({state} {address})", self.id(process.subject))
    }

    /// Names a subject after its node, if it has one and some such name means that node.
    pub(crate) fn as_node(&self, subject: Subject) -> Option<String> {
        let address = self.get(subject)?.node.as_deref()?;
        let short = node_name(address);
        let spellings = [short.to_owned(), address.to_owned(), format!("former {short}")];
        let name = spellings.into_iter().find(|name| {
            // A host called `s2` may keep that name only if its store is s2.
            store_id(name).is_none_or(|store| Subject::Store(store) == subject)
                && !is_member_name(name)
                && !RESERVED.contains(&name.as_str())
                && self.means(name, subject, Intent::Operate)
        })?;
        Some(match subject {
            Subject::Store(_) => name,
            Subject::Member(_) => format!("placement on {name}"),
        })
    }

    /// Returns a subject's id, in its long form if the usual one also names something else.
    pub(crate) fn id(&self, subject: Subject) -> String {
        let Some(process) = self.get(subject) else { return subject.to_string() };
        let (usual, long) = match subject {
            Subject::Store(store) => (None, format!("store/{}", store.0)),
            Subject::Member(NodeId(member)) => {
                let name = process.member.as_ref().map(|it| it.1.clone());
                (name.filter(|name| !is_id(name, Intent::Operate)), format!("placement/{member}"))
            }
        };
        let usual = usual.unwrap_or_else(|| subject.to_string());
        let intents = [Intent::Operate, Intent::Destroy];
        if intents.iter().all(|it| self.means(&usual, subject, *it)) { usual } else { long }
    }

    fn means(&self, name: &str, subject: Subject, intent: Intent) -> bool {
        let found = self.candidates(name, intent);
        found.iter().map(|it| it.subject).eq(self.get(subject).map(|it| it.subject))
    }
}

/// Returns the subjects of an event. Without mentions, these are the ids in its text.
pub fn subjects_of(text: &str, mentions: &[Mention]) -> BTreeSet<Subject> {
    match mentions {
        [] => ids_in(text).collect(),
        _ => mentions.iter().map(Subject::from).collect(),
    }
}

/// Returns the words that are spelled as ids, other than parts of addresses, paths and labels.
fn ids_in(text: &str) -> impl Iterator<Item = Subject> {
    text.split(|c: char| !c.is_alphanumeric() && !"-_./:=\"".contains(c)).filter_map(|word| {
        let word = word.trim_end_matches(['.', ':']);
        let replica = word.split_once('/').filter(|it| id::region_id(it.0).is_ok());
        let word = replica.map_or(word, |it| it.1);
        match word.starts_with('s') {
            true => store_id(word).map(Subject::Store),
            false => member_id(word).map(Subject::Member),
        }
    })
}
