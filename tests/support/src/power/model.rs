//! A model of a directory tree that knows which changes are durable, and what a power cut can make
//! of the others.
//!
//! It grants only what POSIX does. An fsync of a file covers the bytes and the length that it had
//! when the call began, but not its name. An fsync of a directory covers its entries. A rename is
//! atomic. Of the remaining changes any subset survives, sector by sector and entry by entry.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;
use rand::RngExt;
use rand::seq::IndexedRandom as _;

use super::{Event, Operation};

/// A directory tree with its unsynced changes.
#[derive(Clone, Debug)]
pub struct DiskModel {
    /// Files and directories, starting with the root.
    nodes: Vec<Node>,
    /// For each thread in an fsync: the node, and how many changes it had when the call began.
    syncs: BTreeMap<u64, (usize, usize)>,
}

/// What a power cut may lose. Paths are relative to the root.
#[derive(Debug, Default)]
pub struct Unsynced {
    /// The files with unsynced bytes.
    pub contents: Vec<PathBuf>,
    /// The names that were added or removed since their directory was last synced.
    pub entries: Vec<PathBuf>,
}

type Entries = BTreeMap<OsString, usize>;

#[derive(Clone, Debug, Default)]
struct Node {
    durable: Contents,
    /// The entries of a directory that a running process sees, or `None` for a file.
    visible: Option<Entries>,
    /// The number of changes in `durable`, and the later ones.
    synced_changes: usize,
    unsynced: Vec<Change>,
}

#[derive(Clone, Debug, Default)]
struct Contents {
    bytes: Vec<u8>,
    entries: Entries,
}

#[derive(Clone, Debug)]
enum Change {
    Write(usize, Bytes),
    Resize(usize),
    /// Sets or removes names, atomically.
    Names(Vec<(OsString, Option<usize>)>),
}

/// The fate of a sector that a write did not reach.
#[derive(Clone, Copy)]
enum Lost {
    /// It has its former contents, which are zeros beyond the former end of the file.
    Former,
    Zeros,
    Garbage,
}

impl DiskModel {
    /// Reads a directory tree, all of which counts as durable.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn load(root: &Path) -> io::Result<Self> {
        let mut model = Self { nodes: Vec::new(), syncs: BTreeMap::new() };
        model.load_node(root).map(|_| model)
    }

    fn load_node(&mut self, path: &Path) -> io::Result<usize> {
        let node = self.add_node(path.is_dir());
        if path.is_file() {
            self.nodes[node].durable.bytes = fs::read(path)?;
            return Ok(node);
        }
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            let child = self.load_node(&entry.path())?;
            self.nodes[node].durable.entries.insert(entry.file_name(), child);
        }
        self.nodes[node].visible = Some(self.nodes[node].durable.entries.clone());
        Ok(node)
    }

    fn add_node(&mut self, is_dir: bool) -> usize {
        self.nodes.push(Node { visible: is_dir.then(Entries::new), ..Node::default() });
        self.nodes.len() - 1
    }

    /// Applies the next operation of a trace.
    ///
    /// # Panics
    /// If the trace names a file that does not exist, so that it must have missed an operation.
    pub fn apply(&mut self, Event { path, operation }: &Event) {
        // Linux adds this to the path of an open file that has been removed.
        if path.to_string_lossy().ends_with(" (deleted)") {
            return;
        }
        let name = |path: &Path| path.file_name().unwrap_or_default().to_owned();
        let names = match operation {
            Operation::Create => vec![(name(path), Some(self.add_node(false)))],
            Operation::CreateDir => vec![(name(path), Some(self.add_node(true)))],
            Operation::Link(from) => vec![(name(path), Some(self.find(from)))],
            Operation::Rename(from) => {
                assert_eq!(from.parent(), path.parent(), "a rename between directories");
                vec![(name(from), None), (name(path), Some(self.find(from)))]
            }
            Operation::Remove => vec![(name(path), None)],
            Operation::Write(offset, data) => {
                return self.change(path, Change::Write(*offset, data.clone()));
            }
            Operation::Resize(length) => return self.change(path, Change::Resize(*length)),
            Operation::BeginSync(thread) => {
                let node = self.find(path);
                let Node { synced_changes, unsynced, .. } = &self.nodes[node];
                self.syncs.insert(*thread, (node, synced_changes + unsynced.len()));
                return;
            }
            Operation::EndSync(thread) => {
                let (node, changes) = self.syncs[thread];
                return self.nodes[node].sync(changes);
            }
        };
        self.change(path.parent().unwrap_or(path), Change::Names(names));
    }

    fn change(&mut self, path: &Path, change: Change) {
        let node = self.find(path);
        let node = &mut self.nodes[node];
        if let (Some(visible), Change::Names(names)) = (&mut node.visible, &change) {
            set_names(visible, names);
        }
        node.unsynced.push(change);
    }

    fn find(&self, path: &Path) -> usize {
        let child = |node: usize, name| self.nodes[node].visible.as_ref()?.get(name).copied();
        let found = path.iter().try_fold(0, child);
        found.unwrap_or_else(|| panic!("the trace lacks the creation of {}", path.display()))
    }

    /// Lists what a power cut may lose now.
    pub fn unsynced(&self) -> Unsynced {
        let (mut found, mut pending) = (Unsynced::default(), vec![(PathBuf::new(), 0)]);
        while let Some((path, node)) = pending.pop() {
            let Node { visible, unsynced, .. } = &self.nodes[node];
            pending.extend(visible.iter().flatten().map(|(name, node)| (path.join(name), *node)));
            for change in unsynced {
                if let Change::Names(names) = change {
                    found.entries.extend(names.iter().map(|(name, _)| path.join(name)));
                }
            }
            if visible.is_none() && !unsynced.is_empty() {
                found.contents.push(path);
            }
        }
        found
    }

    /// Writes a state that a power cut could leave now into the empty directory `target`.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn write_crash_state(&self, target: &Path, random: &mut impl RngExt) -> io::Result<()> {
        let mut pending = vec![(target.to_owned(), 0)];
        while let Some((path, node)) = pending.pop() {
            let node = &self.nodes[node];
            let Contents { bytes, entries } = node.after_power_cut(random);
            if node.visible.is_some() {
                fs::create_dir_all(&path)?;
                pending.extend(entries.into_iter().map(|(name, node)| (path.join(name), node)));
            } else {
                fs::write(path, bytes)?;
            }
        }
        Ok(())
    }
}

impl Node {
    /// Makes the first `changes` changes durable.
    fn sync(&mut self, changes: usize) {
        let count = changes.saturating_sub(self.synced_changes);
        self.unsynced.drain(..count).for_each(|change| self.durable.apply(&change));
        self.synced_changes += count;
    }

    fn after_power_cut(&self, random: &mut impl RngExt) -> Contents {
        let survival = pick(random, &[0.0, 0.5, 0.5, 0.9, 0.99, 1.0]);
        let sector = pick(random, &[512, 4096]);
        let lost = pick(random, &[Lost::Former, Lost::Former, Lost::Zeros, Lost::Garbage]);
        let mut contents = self.durable.clone();
        let mut shortest = contents.bytes.len();
        for change in &self.unsynced {
            if let Change::Write(offset, data) = change {
                let mut written = data.to_vec();
                let boundaries = (offset / sector * sector..offset + data.len()).step_by(sector);
                for start in boundaries {
                    let part = start.max(*offset)..(start + sector).min(offset + data.len());
                    let bytes = &mut written[part.start - offset..part.end - offset];
                    if !random.random_bool(survival) {
                        lost.fill(bytes, contents.bytes.get(part.start..).unwrap_or(&[]), random);
                    }
                }
                contents.apply(&Change::Write(*offset, written.into()));
            } else if random.random_bool(survival) {
                contents.apply(change);
                shortest = shortest.min(contents.bytes.len());
            }
        }
        let longest = contents.bytes.len();
        let between = random.random_range(shortest..=longest);
        contents.bytes.truncate(pick(random, &[shortest, between, longest, longest]));
        contents
    }
}

impl Lost {
    fn fill(self, bytes: &mut [u8], former: &[u8], random: &mut impl RngExt) {
        bytes.fill(0);
        match self {
            Lost::Former => bytes.iter_mut().zip(former).for_each(|(byte, old)| *byte = *old),
            Lost::Zeros => {}
            Lost::Garbage => random.fill(bytes),
        }
    }
}

impl Contents {
    fn apply(&mut self, change: &Change) {
        match change {
            Change::Write(offset, data) => {
                let end = offset + data.len();
                self.bytes.resize(self.bytes.len().max(end), 0);
                self.bytes[*offset..end].copy_from_slice(data);
            }
            Change::Resize(length) => self.bytes.resize(*length, 0),
            Change::Names(names) => set_names(&mut self.entries, names),
        }
    }
}

fn set_names(entries: &mut Entries, names: &[(OsString, Option<usize>)]) {
    for (name, node) in names {
        match node {
            Some(node) => entries.insert(name.clone(), *node),
            None => entries.remove(name),
        };
    }
}

fn pick<T: Copy>(random: &mut impl RngExt, choices: &[T]) -> T {
    *choices.choose(random).expect("there is a choice")
}
