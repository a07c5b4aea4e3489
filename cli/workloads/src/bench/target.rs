//! The benchmark's targets: Quorate through the SDK, or etcd through its own protocol.
//!
//! Both use `connections` sets of connections, assigned to the clients round-robin. A set has one
//! HTTP/2 connection to each process and multiplexes any number of requests. etcd's clients are
//! spread over the endpoints.

use bytes::Bytes;
use quorate_client::{Client, Dialer, Transaction, TxnResult};
use quorate_commands::cluster::find::ConnectArgs;
use quorate_commands::exit::CliResult;

use super::etcd::EtcdTarget;
use super::transfer::{self, TransferMode};

/// The system to benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum System {
    /// Quorate, with the raw API.
    Quorate,
    /// Quorate, with one transaction per operation.
    Transactions,
    /// Like transactions, but 100 reads share one transaction and its timestamp.
    Snapshots,
    /// etcd, version 3, or Quorate's gateways, at `--endpoints`.
    Etcd,
    /// etcd, with one etcd transaction per operation.
    EtcdTransactions,
}

impl System {
    pub(super) fn is_etcd(self) -> bool {
        matches!(self, Self::Etcd | Self::EtcdTransactions)
    }

    /// Returns the name used in reports.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Quorate => "quorate",
            Self::Transactions => "transactions",
            Self::Snapshots => "snapshots",
            Self::Etcd => "etcd",
            Self::EtcdTransactions => "etcd-transactions",
        }
    }
}

/// One benchmark client's connection to the system.
#[derive(Clone)]
pub(super) enum BenchTarget {
    /// The SDK's raw API.
    Quorate(Client),
    /// The SDK's transactional API.
    Transactions(TxnTarget),
    /// etcd's API.
    Etcd(Box<EtcdTarget>),
}

/// A client whose reads share a transaction.
#[derive(Clone)]
pub(super) struct TxnTarget {
    client: Client,
    reads_per_txn: u32,
    /// The open transaction and the number of reads that it has served.
    open: Option<(Transaction, u32)>,
}

impl TxnTarget {
    fn new(client: Client, reads_per_txn: u32) -> Self {
        Self { client, reads_per_txn, open: None }
    }

    async fn snapshot(&mut self) -> TxnResult<&Transaction> {
        let next = match self.open.take() {
            Some((open, reads)) if reads < self.reads_per_txn => (open, reads + 1),
            Some(_) | None => (self.client.begin().await?, 1),
        };
        Ok(&self.open.insert(next).0)
    }
}

impl BenchTarget {
    /// Returns one target per client, sharing `connections` sets of connections.
    ///
    /// # Errors
    /// The system does not respond.
    pub(super) async fn connect(
        system: System,
        connection: &ConnectArgs,
        etcd_dialer: &Dialer,
        endpoints: &[String],
        clients: usize,
        connections: usize,
        operation_ids: bool,
    ) -> CliResult<Vec<Self>> {
        let connections = connections.clamp(1, clients.max(1));
        let mut sets = Vec::new();
        match system {
            System::Quorate | System::Transactions | System::Snapshots => {
                for _ in 0..connections {
                    let client = connection.client().await?;
                    sets.push(match system {
                        System::Transactions => Self::Transactions(TxnTarget::new(client, 1)),
                        System::Snapshots => Self::Transactions(TxnTarget::new(client, 100)),
                        _ if operation_ids => Self::Quorate(client),
                        _ => Self::Quorate(client.without_operation_ids()),
                    });
                }
            }
            System::Etcd | System::EtcdTransactions => {
                for _ in 0..connections {
                    for endpoint in endpoints {
                        let target = EtcdTarget::connect(
                            etcd_dialer,
                            endpoint,
                            connection.timeout(),
                            system == System::EtcdTransactions,
                        );
                        sets.push(Self::Etcd(Box::new(target.await?)));
                    }
                }
            }
        }
        Ok((0..clients).map(|number| sets[number % sets.len()].clone()).collect())
    }

    /// Returns the SDK client, for operations that only the raw API has.
    pub(super) fn raw(&self) -> Result<&Client, String> {
        match self {
            Self::Quorate(client) => Ok(client),
            Self::Transactions(_) | Self::Etcd(_) => {
                Err("this operation needs --target quorate".to_owned())
            }
        }
    }

    /// Returns the client of etcd's API, for operations that only it has.
    pub(super) fn etcd(&mut self) -> Result<&mut EtcdTarget, String> {
        match self {
            Self::Etcd(client) => Ok(client),
            Self::Quorate(_) | Self::Transactions(_) => {
                Err("this operation needs --target etcd".to_owned())
            }
        }
    }

    /// Writes a value, durably on a majority.
    pub(super) async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), String> {
        match self {
            Self::Quorate(client) => {
                client.put(key, value).await.map_err(|error| error.to_string())
            }
            Self::Transactions(TxnTarget { client, .. }) => {
                let written = client.write_blind(&[(key, Some(value))]).await;
                written.map(drop).map_err(|error| error.to_string())
            }
            Self::Etcd(client) => client.put(key, value).await,
        }
    }

    /// Reads `accounts` and transfers between the first two, retrying until that commits.
    pub(super) async fn transfer(
        &mut self,
        mode: TransferMode,
        accounts: &[Bytes],
    ) -> Result<(), String> {
        match self {
            Self::Quorate(_) => Err("this operation needs --target transactions".to_owned()),
            Self::Transactions(target) => {
                transfer::on_quorate(&target.client, mode, accounts).await
            }
            Self::Etcd(client) => transfer::on_etcd(client, accounts).await,
        }
    }

    /// Reads a value, linearizably or at the transaction's snapshot. Returns whether it exists.
    pub(super) async fn get(&mut self, key: Bytes) -> Result<bool, String> {
        match self {
            Self::Quorate(client) => match client.get(key).await {
                Ok(value) => Ok(value.is_some()),
                Err(error) => Err(error.to_string()),
            },
            Self::Transactions(target) => {
                let read = async { target.snapshot().await?.get(key).await };
                let read: TxnResult<_> = read.await;
                read.map(|value| value.is_some()).map_err(|error| error.to_string())
            }
            Self::Etcd(client) => Ok(client.get(key).await?.is_some()),
        }
    }

    /// Reads up to `limit` pairs starting at `key`. Returns whether there were any.
    pub(super) async fn scan(&mut self, key: Bytes, limit: usize) -> Result<bool, String> {
        match self {
            Self::Quorate(client) => {
                let pairs = client.scan(key, Bytes::new(), limit).await;
                pairs.map(|pairs| !pairs.is_empty()).map_err(|error| error.to_string())
            }
            Self::Transactions(target) => {
                let read = async { target.snapshot().await?.scan(key, Bytes::new(), limit).await };
                let read: TxnResult<_> = read.await;
                read.map(|pairs| !pairs.is_empty()).map_err(|error| error.to_string())
            }
            Self::Etcd(client) => client.scan(key, limit).await,
        }
    }
}
