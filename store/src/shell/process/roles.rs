//! Persists the role bindings last received from placement, so that a store can start while
//! placement is unreachable.
//!
//! An empty set of bindings admits every client. A persisted empty set is not trusted at startup,
//! because the first role may have been granted since. Instead, TLS clients get a retryable error
//! until placement has sent the current bindings.

use std::sync::Arc;

use prost::Message as _;
use quorate_engine::{Cf, Engine, EngineError, WriteBatch};
use quorate_proto::access::AccessRules;
use quorate_proto::wire::access::RoleBindings;
use quorate_server::security::Security;

/// The key of the role bindings in [`Cf::Meta`].
const GRANTS_KEY: &[u8] = b"grants";

/// Reads the persisted role bindings.
pub(crate) fn load(engine: &dyn Engine) -> Result<Option<RoleBindings>, EngineError> {
    let persisted = engine.get(Cf::Meta, GRANTS_KEY)?.map(RoleBindings::decode);
    persisted.transpose().map_err(|error| unreadable(error.to_string()))
}

/// Enforces the persisted role bindings, unless they are empty.
pub(crate) fn restore(engine: &dyn Engine, security: &Security) -> Result<(), EngineError> {
    let Some(persisted) = load(engine)? else { return Ok(()) };
    let rules = AccessRules::try_from(persisted).map_err(unreadable)?;
    if !rules.is_empty() {
        security.enforce(&Arc::new(rules));
    }
    Ok(())
}

/// Persists and enforces role bindings from placement, unless newer ones are in force. Blocks.
pub(crate) fn update(
    engine: &dyn Engine,
    security: &Security,
    bindings: RoleBindings,
) -> Result<(), EngineError> {
    if security.rules_revision() >= Some(bindings.revision) {
        return Ok(());
    }
    let mut batch = WriteBatch::default();
    batch.put(Cf::Meta, GRANTS_KEY, bindings.encode_to_vec());
    let rules = AccessRules::try_from(bindings).map_err(unreadable)?;
    if rules.revision() > 0 {
        // Sync, so that a crash cannot restore a permission whose revocation was acknowledged.
        engine.write_synced(batch)?;
    }
    security.enforce(&Arc::new(rules));
    Ok(())
}

fn unreadable(reason: String) -> EngineError {
    EngineError::Fatal { during: "reading the roles".to_owned(), reason }
}
