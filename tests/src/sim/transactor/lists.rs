//! A list workload (append, insert and delete) that runs alongside the bank workload.
//!
//! Every read is checked against all commits, so these few operations detect the classic anomalies:
//! lost appends, decreasing counters, long forks, vanishing elements and duplicate inserts. A
//! transaction reads one list and writes another, which produces write skew (allowed).

use bytes::Bytes;
use quorate_wire::kvrpcpb::{Mutation, Op};

use super::client::{OpenTxn, TxnClient};
use super::routes::Undetermined;
use crate::snapshot_isolation::Outcome;

/// Returns the key of a list. It sorts next to an account's key and spans more than one 8-byte
/// memcomparable group.
pub(super) fn list_key(number: u64) -> Bytes {
    format!("k{number:03}/list").into()
}

impl TxnClient {
    pub(super) async fn edit_lists(&self, name: String) {
        let mut txn = self.begin(name).await;
        let outcome = self.edit(&mut txn).await.unwrap_or(Outcome::Aborted);
        self.end(txn, outcome);
    }

    async fn edit(&self, txn: &mut OpenTxn) -> Result<Outcome, Undetermined> {
        let [key, other] = [(); 2].map(|()| list_key(self.sim.random_below(self.accounts)));
        self.get(txn, &other).await?;

        let before = self.get(txn, &key).await?;
        let op = if self.sim.once_in(3) { Op::Insert } else { Op::Put };
        let value = [before.as_deref().unwrap_or_default(), txn.name.as_bytes()].join(&b' ').into();
        let mut mutations =
            vec![Mutation { op: op.into(), key: key.clone(), value, ..Mutation::default() }];
        if other != key && self.sim.once_in(2) {
            mutations.push(Mutation { op: Op::Del.into(), key: other, ..Mutation::default() });
        }
        let outcome = self.write(txn, &mutations).await;
        if op == Op::Insert && before.is_some() && matches!(outcome, Outcome::Committed(_)) {
            self.fail(format!("{} has inserted {key:?}, which already existed", txn.name));
        }
        Ok(outcome)
    }
}
