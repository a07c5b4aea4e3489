//! The cases of the link sweep: every link, broken in every way, during every kind of change.

/// Number of placement's voters.
pub(crate) const MEMBERS: u64 = 3;
/// Number of cases in which a store loses all its links during a merge.
const LOST_STORE_CASES: usize = 9;

/// A lasting network fault, and what the cluster is doing when it begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LinkFault {
    pub(crate) change: Change,
    /// The fault affects the links between `near` and each of `far`.
    pub(crate) near: Endpoint,
    pub(crate) far: Vec<Endpoint>,
    pub(crate) loss: Loss,
}

/// An administrative change. Reads, writes, transactions and a feed run beside each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    Split,
    Merge,
    /// A voter moves to another store, which needs a snapshot.
    Move,
    /// Regions grow from three voters to five.
    Promotion,
    /// A learner replaces one of placement's voters.
    MemberReplacement,
}

/// One end of a link. Stores and members are numbered from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Endpoint {
    Store(usize),
    Member(usize),
    Client,
}

/// The packets that are lost, as seen from the near end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Loss {
    Outbound,
    Inbound,
    Both,
    /// Full-size outbound packets, as with a wrong MTU.
    LargePackets,
}

impl Change {
    const ALL: [Self; 5] =
        [Self::Merge, Self::Split, Self::Move, Self::Promotion, Self::MemberReplacement];

    /// Returns the number of stores that the change needs.
    pub(crate) fn stores(self) -> u64 {
        match self {
            Self::Split | Self::Merge | Self::MemberReplacement => 3,
            Self::Move => 4,
            Self::Promotion => 5,
        }
    }
}

impl LinkFault {
    /// Returns all cases.
    pub(crate) fn all() -> Vec<Self> {
        let links = Change::ALL.into_iter().flat_map(Self::during);
        // Each store fails several times, because a merge's source is frozen only briefly.
        let stores = (0..Change::Merge.stores() as usize).cycle().take(LOST_STORE_CASES);
        links.chain(stores.map(Self::lost_store)).collect()
    }

    /// Returns true if a store loses all its links, as in a silent power loss.
    pub(crate) fn is_lost_store(&self) -> bool {
        self.far.len() > 1 && self.far.contains(&Endpoint::Client)
    }

    fn lost_store(store: usize) -> Self {
        let (change, near) = (Change::Merge, Endpoint::Store(store));
        let stores = (0..change.stores() as usize).map(Endpoint::Store);
        let ends = stores.chain((0..MEMBERS as usize).map(Endpoint::Member));
        let far = ends.chain([Endpoint::Client]).filter(|far| *far != near).collect();
        Self { change, near, far, loss: Loss::Both }
    }

    fn during(change: Change) -> Vec<Self> {
        let stores: Vec<_> = (0..change.stores() as usize).map(Endpoint::Store).collect();
        let members = MEMBERS as usize + usize::from(change == Change::MemberReplacement);
        let members: Vec<_> = (0..members).map(Endpoint::Member).collect();
        let ends = [&stores[..], &members[..], &[Endpoint::Client]].concat();
        let mut links: Vec<(Endpoint, Vec<Endpoint>)> = Vec::new();
        for (at, &near) in ends.iter().enumerate() {
            links.extend(ends[at + 1..].iter().map(|&far| (near, vec![far])));
            // A process also loses all stores, or all members. The other changes would wait for
            // it, because they need every replica.
            if change == Change::Split && near != Endpoint::Client {
                for kind in [&stores, &members] {
                    links.push((near, kind.iter().copied().filter(|far| *far != near).collect()));
                }
            }
        }
        let mut faults = Vec::new();
        for (near, far) in links {
            let carries_raft = std::mem::discriminant(&near) == std::mem::discriminant(&far[0]);
            let losses = [Loss::Outbound, Loss::Inbound, Loss::Both].into_iter();
            let losses = losses.chain(carries_raft.then_some(Loss::LargePackets));
            faults.extend(losses.map(|loss| Self { change, near, far: far.clone(), loss }));
        }
        faults
    }
}
