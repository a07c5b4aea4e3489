//! A client that outlives its runtime, as one in a `static` does after the first `#[tokio::test]`.

use std::{fmt::Display, pin::pin};

use quorate_client::ClientOptions;
use tokio::runtime::Runtime;

use crate::{
    NEVER,
    cluster::{Fault, MockCluster},
    completed, until,
};

#[track_caller]
fn assert_names_runtime<T>(result: Result<T, impl Display>) {
    let error = result.err().expect("the call has succeeded").to_string();
    assert!(error.contains("runtime"), "{error}");
}

#[test]
fn running_and_later_calls_fail_and_name_the_runtime() {
    let cluster = MockCluster::new(&["m"]);
    let (first, second) = (Runtime::new().unwrap(), Runtime::new().unwrap());
    let options = ClientOptions { deadline: NEVER, read_attempt: NEVER, ..Default::default() };
    let client = first.block_on(cluster.client_with(options));
    let txn = second.block_on(client.begin()).unwrap();
    cluster.inject(1, [Fault::NoResponse]);
    let mut running = pin!(client.put("a", "1"));
    second.block_on(async {
        tokio::select! {
            result = &mut running => panic!("{result:?}"),
            () = until(|| cluster.state().requests > 0) => {}
        }
    });
    drop(first);
    second.block_on(completed(async {
        assert_names_runtime(running.await.inspect_err(|it| assert!(it.is_undetermined())));
        assert_names_runtime(client.put("a", "2").await.inspect_err(|it| {
            assert!(!it.is_undetermined() && !it.is_retryable());
        }));
        assert_names_runtime(client.get("z").await);
        assert_names_runtime(txn.batch_get(["a", "z"]).await);
        assert_names_runtime(client.transaction(|txn| async move { txn.put("a", "1") }).await);
        assert_names_runtime(client.placement().get_all_stores().await);
    }));
}
