//! Protobuf encoding of safe points.

use quorate_proto::Tso;
use quorate_proto::wire::placement_state as wire;

use crate::core::cluster::safe_points::{
    SafePointChange, SafePoints, ServiceSafePoint, ServiceSafePoints,
};

impl From<&SafePointChange> for wire::ChangeSafePoints {
    fn from(change: &SafePointChange) -> Self {
        Self {
            now_ms: change.now_ms,
            txn_safe_point: change.to.txn.0,
            gc_safe_point: change.to.gc.0,
            service: change.service.as_ref().map(service_to_wire),
        }
    }
}

impl From<wire::ChangeSafePoints> for SafePointChange {
    fn from(wire: wire::ChangeSafePoints) -> Self {
        let (txn, gc) = (Tso(wire.txn_safe_point), Tso(wire.gc_safe_point));
        let service = wire.service.map(service_from_wire);
        Self { now_ms: wire.now_ms, to: SafePoints { txn, gc }, service }
    }
}

fn service_to_wire((name, service): &(String, ServiceSafePoint)) -> wire::ServiceSafePoint {
    wire::ServiceSafePoint {
        name: name.clone(),
        safe_point: service.safe_point.0,
        until_ms: service.until_ms,
        owner: service.owner.clone(),
    }
}

fn service_from_wire(wire: wire::ServiceSafePoint) -> (String, ServiceSafePoint) {
    let safe_point = Tso(wire.safe_point);
    (wire.name, ServiceSafePoint { safe_point, until_ms: wire.until_ms, owner: wire.owner })
}

/// Encodes the stored safe point record.
pub(crate) fn record_to_wire(txn: Tso, services: &ServiceSafePoints) -> wire::SafePoints {
    let services = services.0.iter().map(|(name, service)| (name.clone(), service.clone()));
    let services = services.map(|service| service_to_wire(&service)).collect();
    wire::SafePoints { txn_safe_point: txn.0, services }
}

/// Decodes the stored safe point record.
pub(crate) fn record_from_wire(wire: wire::SafePoints) -> (Tso, ServiceSafePoints) {
    let services = wire.services.into_iter().map(service_from_wire).collect();
    (Tso(wire.txn_safe_point), ServiceSafePoints(services))
}
