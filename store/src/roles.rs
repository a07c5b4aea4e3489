//! The roles as placement has told them last, kept for a start while it is away.
//!
//! That there were none is not believed at a start: the first may have been granted meanwhile, and the
//! store would serve everybody. Until placement has spoken, clients with TLS are told to come back.

use std::sync::Arc;

use prost::Message as _;
use quorate_consensus::engine::{Cf, Engine, EngineError, WriteBatch};
use quorate_consensus::node::security::Security;
use quorate_proto::access::AccessRules;
use quorate_proto::wire::access::RoleBindings;

/// Where they lie in [`Cf::Meta`].
const GRANTS: &[u8] = b"grants";

/// Those that were kept.
pub(crate) fn kept(engine: &dyn Engine) -> Result<Option<RoleBindings>, EngineError> {
    let kept = engine.get(Cf::Meta, GRANTS)?.map(RoleBindings::decode);
    kept.transpose().map_err(|error| unreadable(error.to_string()))
}

/// Enforces those that were kept.
pub(crate) fn recall(engine: &dyn Engine, security: &Security) -> Result<(), EngineError> {
    let Some(kept) = kept(engine)? else { return Ok(()) };
    let rules = AccessRules::try_from(kept).map_err(unreadable)?;
    if !rules.is_empty() {
        security.enforce(&Arc::new(rules));
    }
    Ok(())
}

/// Keeps and enforces those that placement tells, unless newer ones are in force. Blocks.
pub(crate) fn learn(
    engine: &dyn Engine,
    security: &Security,
    told: RoleBindings,
) -> Result<(), EngineError> {
    if security.rules_revision() >= Some(told.revision) {
        return Ok(());
    }
    let mut batch = WriteBatch::default();
    batch.put(Cf::Meta, GRANTS, told.encode_to_vec());
    let rules = AccessRules::try_from(told).map_err(unreadable)?;
    if rules.revision() > 0 {
        // A right that was confirmed as revoked must not come back with a crash.
        engine.write_synced(batch)?;
    }
    security.enforce(&Arc::new(rules));
    Ok(())
}

fn unreadable(reason: String) -> EngineError {
    EngineError::Fatal { during: "reading the roles".to_owned(), reason }
}
