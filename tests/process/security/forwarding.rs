//! Calls that one store relays to another keep the role of their client.

use futures::StreamExt as _;
use quorate_proto::wire::kvrpcpb::{
    Context, RawBatchGetRequest, RawGetRequest, RawPutRequest, RawScanRequest,
};
use quorate_proto::wire::tikvpb::BatchCommandsRequest;
use quorate_proto::wire::tikvpb::batch_commands_request::{Request, request::Cmd as RequestCmd};
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::wire::tikvpb::tikv_client::TikvClient;
use quorate_test_support::ClusterPermit;
use tonic::Code;

use super::*;

const HOST: &str = "tikv-forwarded-host";
const CALLER: &str = "quorate-forwarded-for";

fn with_metadata<T>(metadata: &[(&'static str, &str)], message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    for (name, value) in metadata {
        request.metadata_mut().insert(*name, value.parse().unwrap());
    }
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_forwards_to_stores_only_and_with_the_callers_role() {
    let _permit = tokio::task::spawn_blocking(ClusterPermit::take).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (home, certs) = (dir.path(), &dir.path().join("certs"));
    make_certificates(home);
    quorate(home, "cert client shop").with_code(0);
    let shape = ClusterShape { stores: 2, ..ClusterShape::small() };
    let (mut members, stores) = shape.processes(home, |it| use_certificates(it, certs));
    let (mut member, [mut target, mut relay]) = (members.remove(0), stores.try_into().unwrap());
    let placement = member.address.clone();
    let ready = |it: &TestProcess| {
        await_text("200 OK", || {
            https(&dialer(certs, "admin"), &it.status_address, "/ready?local=1")
        })
    };
    let tls = "--tls-ca=certs/ca.crt --tls-cert=certs/admin.crt --tls-key=certs/admin.key";
    let run = |line: &str| {
        drop(quorate(home, &format!("{line} --placement={placement} {tls}")).with_code(0))
    };
    member.start();
    target.start();
    ready(&target);
    // The relay joins later and stays empty.
    run("scheduler pause balance-region");
    relay.start();
    ready(&relay);
    let admin = connect(dialer(certs, "admin"), std::slice::from_ref(&placement)).await;
    admin.put("bank/1", "secret").await.unwrap();
    for key in ["shop/1", "shop/2", "shop/3"] {
        admin.put(key, vec![7; 2 << 20]).await.unwrap();
    }
    run("role grant admin=admin shop=write:shop/");
    let region = admin.placement().get_region("shop/").await.unwrap().region;
    let context = Some(Context {
        region_id: region.id.0,
        region_epoch: Some(region.epoch.into()),
        peer: Some(region.peers[0].into()),
        ..Context::default()
    });
    let get = |key: &'static str| RawGetRequest { context, key: key.into(), ..Default::default() };
    let put = |key: &'static str| RawPutRequest {
        context,
        key: key.into(),
        value: "v".into(),
        ..Default::default()
    };
    let channel = dialer(certs, "shop").dial(&relay.address).await.unwrap();
    let mut shop = TikvClient::new(channel).max_decoding_message_size(usize::MAX);
    let target_address = target.address.clone();
    let to_target = [(HOST, target_address.as_str())];

    let written =
        shop.raw_put(with_metadata(&to_target, put("shop/4"))).await.unwrap().into_inner();
    assert_eq!(written, Default::default());
    assert_eq!(admin.get("shop/4").await, Ok(Some("v".into())));
    for local in [&[][..], &[(HOST, "")], &[(HOST, relay.address.as_str())]] {
        let response =
            shop.raw_get(with_metadata(local, get("shop/4"))).await.unwrap().into_inner();
        assert!(response.region_error.unwrap().store_not_match.is_some(), "{local:?}");
    }
    let (start_key, end_key) = ("shop/".into(), "shop0".into());
    let scan = RawScanRequest { context, start_key, end_key, limit: 10, ..Default::default() };
    let scanned = shop.raw_scan(with_metadata(&to_target, scan)).await.unwrap().into_inner();
    assert_eq!(scanned.kvs.iter().map(|row| row.value.len()).sum::<usize>(), (6 << 20) + 1);
    let denied = shop.raw_put(with_metadata(&to_target, put("bank/1"))).await.unwrap().into_inner();
    assert!(format!("{denied:?}").contains("lacks the role write"), "{denied:?}");

    // Each request on a stream is authorized against the current grants.
    let (sender, messages) = futures::channel::mpsc::unbounded();
    let mut stream =
        shop.batch_commands(with_metadata(&to_target, messages)).await.unwrap().into_inner();
    let mut ask = async |key| {
        let requests = vec![Request { cmd: Some(RequestCmd::RawGet(get(key))) }];
        sender
            .unbounded_send(BatchCommandsRequest {
                requests,
                request_ids: vec![1],
                ..Default::default()
            })
            .unwrap();
        let response = stream.next().await.unwrap().unwrap().responses.remove(0).cmd;
        let Some(ResponseCmd::RawGet(response)) = response else { panic!("{response:?}") };
        format!("{response:?}")
    };
    assert!(ask("shop/4").await.contains("value: b\"v\""));
    assert!(ask("bank/1").await.contains("lacks the role read"));
    run("role revoke shop=write:shop/");
    assert!(ask("shop/4").await.contains("lacks the role read"));
    let status = shop.raw_get(with_metadata(&to_target, get("shop/4"))).await.unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied, "{status}");
    run("role grant shop=write:shop/");

    // A request over a limit gets the target's own refusal, in a unary call and on a stream.
    let many = RawBatchGetRequest { keys: vec!["a".into(); 2_000_000], ..Default::default() };
    let mut refusals = Vec::new();
    let direct = TikvClient::new(dialer(certs, "shop").dial(&target_address).await.unwrap());
    for mut client in [direct, shop.clone()] {
        let unary = client.raw_batch_get(with_metadata(&to_target, many.clone())).await;
        let (sender, messages) = futures::channel::mpsc::unbounded();
        let stream = client.batch_commands(with_metadata(&to_target, messages)).await.unwrap();
        let requests = vec![Request { cmd: Some(RequestCmd::RawBatchGet(many.clone())) }];
        sender
            .unbounded_send(BatchCommandsRequest {
                requests,
                request_ids: vec![1],
                ..Default::default()
            })
            .unwrap();
        for status in [unary.unwrap_err(), stream.into_inner().message().await.unwrap_err()] {
            refusals.push((status.code(), status.message().to_owned()));
        }
    }
    assert_eq!(refusals, vec![(Code::OutOfRange, refusals[0].1.clone()); 4]);

    // Placement is reachable and has a node's certificate, but it is not a store.
    let admin_name = r#"{"client":["admin"]}"#;
    for (metadata, code) in [
        (&[(HOST, placement.as_str())][..], Code::FailedPrecondition),
        (&[(CALLER, admin_name)], Code::PermissionDenied),
        (&[(CALLER, admin_name), to_target[0]], Code::InvalidArgument),
    ] {
        let status = shop.raw_get(with_metadata(metadata, get("bank/1"))).await.unwrap_err();
        assert_eq!(status.code(), code, "{status}");
    }

    let (_sender, messages) = futures::channel::mpsc::unbounded::<BatchCommandsRequest>();
    let open = shop.batch_commands(with_metadata(&to_target, messages)).await.unwrap();
    target.kill();
    assert_eq!(open.into_inner().message().await.unwrap_err().code(), Code::Unavailable);
    let status = shop.raw_get(with_metadata(&to_target, get("shop/4"))).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status}");
}
