//! A gateway behind a proxy, which stops reading from its client while any of its calls is paused.

use std::fs;
use std::process::{Child, Command};

use futures::future::try_join_all;
use quorate_etcd::pb::{self, kv_client::KvClient};
use quorate_test_support::free_port;

use super::channel_to;
use super::session::{call, put_request, start};

struct HaProxy(Child);

impl Drop for HaProxy {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs HAProxy: scripts/test.sh --ci"]
async fn bursts_of_large_puts_complete_through_haproxy() {
    let (cluster, gateway, _) = start().await;
    let (address, file) = (format!("127.0.0.1:{}", free_port()), cluster.home().join("proxy.cfg"));
    let settings = format!(
        "global\n maxconn 100\ndefaults\n mode http\n timeout connect 10s\n timeout client 300s\n \
         timeout server 300s\nlisten etcd\n bind {address} proto h2\n server one {} proto h2\n",
        gateway.address
    );
    fs::write(&file, settings).unwrap();
    let _proxy = match Command::new("haproxy").args(["-db", "-f"]).arg(&file).spawn() {
        Ok(child) => HaProxy(child),
        Err(error) => return crate::skip(format!("cannot start haproxy: {error}")),
    };
    let kv = KvClient::new(channel_to(&address));
    call(async || kv.clone().put(put_request("first", 0)).await).await.unwrap();
    // Together they exceed the memory for uploads, so some of them are paused.
    let put = async |at: usize| {
        let request = put_request(&at.to_string(), 0);
        kv.clone().put(pb::PutRequest { value: vec![7; 1_000_000].into(), ..request }).await
    };
    for _ in 0..2 {
        try_join_all((0..100).map(put)).await.unwrap();
    }
}
