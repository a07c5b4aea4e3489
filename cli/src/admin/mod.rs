//! What an operator asks: is it healthy, where is what, why, and requests to change it.

mod common;
mod config;
mod console;
pub(crate) mod events;
pub(crate) mod health;
mod id;
mod may_stop;
mod member;
mod operator;
mod placement;
mod recover;
mod region;
pub(crate) mod report;
mod role;
mod scheduler;
mod settings;
mod status;
mod store;
mod top;
mod transport;

pub(crate) use config::{ConfigCommand, config};
pub(crate) use console::console;
pub(crate) use events::{EventsArgs, events};
pub(crate) use may_stop::{MayStopArgs, StopVerdict, may_stop, stop_verdict};
pub(crate) use member::{MemberCommand, member};
pub(crate) use operator::{OperatorCommand, operator};
pub(crate) use placement::{TransferArgs, transfer_leader};
pub(crate) use recover::{RecoverCommand, recover};
pub(crate) use region::{RegionCommand, region};
pub(crate) use role::{ROLE_HELP, RoleCommand, role};
pub(crate) use scheduler::{SchedulerCommand, scheduler};
pub(crate) use settings::{SettingsCommand, settings};
pub(crate) use status::{StatusArgs, status};
pub(crate) use store::{LeaveWatcher, ListArgs, RemoveArgs, ReplaceArgs, list, remove, replace};
pub(crate) use top::{TopArgs, top};
