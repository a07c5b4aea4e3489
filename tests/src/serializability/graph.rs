//! A dependency graph of transactions, and the search for a cycle in linear time.

use quorate_proto::key::display;

use crate::snapshot_isolation::{Key, Transaction};

/// The reason why one transaction must precede another.
#[derive(Clone, Copy)]
pub(super) enum Dependency<'a> {
    /// A conflict of this kind on a key.
    Data(&'static str, &'a Key),
    RealTime,
}

/// The first nodes are the transactions. Any further nodes are instants of real time.
pub(super) struct Graph<'a> {
    successors: Vec<Vec<(usize, Dependency<'a>)>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Visit {
    NotYet,
    /// The node is on the current path, at this depth.
    OnPath(usize),
    Done,
}

impl<'a> Graph<'a> {
    pub(super) fn new(transactions: usize) -> Self {
        Self { successors: vec![Vec::new(); transactions] }
    }

    pub(super) fn add(&mut self, from: usize, to: usize, dependency: Dependency<'a>) {
        if from != to {
            self.successors[from].push((to, dependency));
        }
    }

    /// Orders each transaction before those that began after its end. The edges pass through a chain
    /// of start instants, so that their number is linear.
    pub(super) fn add_real_time_order(&mut self, transactions: &[Transaction]) {
        let count = transactions.len();
        let mut starts: Vec<(u64, usize)> =
            transactions.iter().map(|txn| txn.started_at).zip(0..).collect();
        starts.sort_unstable();
        // The last instant follows all starts.
        self.successors.resize(2 * count + 1, Vec::new());
        for (instant, &(_, txn)) in (count..).zip(&starts) {
            self.add(instant, txn, Dependency::RealTime);
            self.add(instant, instant + 1, Dependency::RealTime);
            if let Some(ended) = transactions[txn].ended {
                let next = starts.partition_point(|(started_at, _)| *started_at <= ended);
                self.add(txn, count + next, Dependency::RealTime);
            }
        }
    }

    /// Returns a cycle in the form `A -rw(x)-> B -rt-> A`, if there is one.
    pub(super) fn describe_cycle(&self, transactions: &[Transaction]) -> Option<String> {
        let mut cycle = self.find_cycle()?;
        cycle.retain(|(node, _)| *node < transactions.len());
        let edges = cycle.iter().map(|&(node, edge)| {
            let name = &transactions[node].name;
            match self.successors[node][edge].1 {
                Dependency::Data(kind, key) => format!("{name} -{kind}({})-> ", display(key)),
                Dependency::RealTime => format!("{name} -rt-> "),
            }
        });
        Some(edges.chain([transactions[cycle[0].0].name.clone()]).collect())
    }

    /// Searches depth first. Returns the nodes of a cycle, each with the index of its outgoing edge.
    fn find_cycle(&self) -> Option<Vec<(usize, usize)>> {
        let mut visits = vec![Visit::NotYet; self.successors.len()];
        for root in 0..self.successors.len() {
            let mut path = vec![(root, 0)];
            while let Some((node, edge)) = path.pop() {
                let Some(&(next, _)) = self.successors[node].get(edge) else {
                    visits[node] = Visit::Done;
                    continue;
                };
                visits[node] = Visit::OnPath(path.len());
                match visits[next] {
                    Visit::Done => path.push((node, edge + 1)),
                    Visit::NotYet => path.extend([(node, edge), (next, 0)]),
                    Visit::OnPath(depth) => {
                        path.push((node, edge));
                        return Some(path.split_off(depth));
                    }
                }
            }
        }
        None
    }
}
