//! Backups in a mock S3 bucket on loopback that has stray keys, damaged chunks, Object Lock,
//! outages or a private CA.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use quorate_proto::tls::{Certificates, TlsFiles};
use quorate_test_support::{
    Cluster, ClusterShape, CommandOutput, isolated, program, run, run_to_exit,
};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

#[derive(Default)]
struct MockBucket {
    objects: BTreeMap<String, Vec<u8>>,
    /// Whether ETags are no MD5, as with server-side encryption.
    has_opaque_etags: bool,
    /// The bytes of chunks that have been downloaded.
    downloaded: usize,
    /// The status with which bulk deletions are refused.
    refuses_bulk_deletion: Option<u16>,
    /// The status and error code for each of the next requests; status 0 closes the connection.
    faults: VecDeque<(u16, &'static str)>,
    /// Closes the connection instead of acknowledging a manifest's deletion.
    loses_deletions: bool,
    /// The methods whose next large transfer stops, while its connection stays open.
    hangs: Vec<&'static str>,
    hung_connections: Vec<Box<dyn Send>>,
    /// The delays of the next attempts at the first listing, and that listing's request line.
    slow_listing: (Vec<Duration>, Option<String>),
    /// Closes each download after [`LARGE_BYTES`].
    cuts_downloads: bool,
    /// Throttles each request until it has a signature from a later second. Holds the date and the
    /// signature of the first attempts.
    first_signatures: Option<BTreeMap<String, (String, String)>>,
}

const LARGE_BYTES: usize = 70_000;

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

impl MockBucket {
    /// Serves the bucket `vault` until the test process ends; returns it and its endpoint.
    fn start(tls: Option<Arc<ServerConfig>>) -> (Arc<Mutex<Self>>, String) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let endpoint = format!("{scheme}://{}", listener.local_addr().unwrap());
        let bucket = Arc::new(Mutex::new(Self::default()));
        let server_bucket = Arc::clone(&bucket);
        std::thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                // Ignore IO errors here: the client under test reports them.
                let _ = match tls.clone().map(|tls| ServerConnection::new(tls).unwrap()) {
                    Some(tls) => Self::serve(&server_bucket, StreamOwned::new(tls, socket)),
                    None => Self::serve(&server_bucket, socket),
                };
            }
        });
        (bucket, endpoint)
    }

    fn serve(bucket: &Mutex<Self>, stream: impl Read + Write + Send + 'static) -> io::Result<()> {
        let (mut stream, mut head) = (BufReader::new(stream), String::new());
        while stream.read_line(&mut head)? > 2 {}
        let length = header(&head, "content-length");
        let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
        stream.read_exact(&mut body)?;
        let (mut bucket, mut stream) = (bucket.lock(), stream.into_inner());
        if bucket.takes_hang(&head, &body) {
            bucket.hung_connections.push(Box::new(stream));
            return Ok(());
        }
        let line = head.lines().next().unwrap_or_default();
        let (delays, first) = &mut bucket.slow_listing;
        if line.contains("list-type") && first.get_or_insert_with(|| line.to_owned()) == line {
            std::thread::sleep(delays.pop().unwrap_or_default());
        }
        let Some((mut status, mut body)) = bucket.respond(&head, body) else { return Ok(()) };
        let key = line.split(' ').nth(1).unwrap_or_default().trim_start_matches("/vault/");
        let etag = bucket.etag(bucket.objects.get(key).map_or(&[], Vec::as_slice));
        let mut range = String::new();
        if let (200, Some(wanted)) = (status, header(&head, "range")) {
            let (from, to) = wanted.trim_start_matches("bytes=").split_once('-').unwrap();
            let (from, to): (usize, usize) =
                (from.parse().unwrap(), to.parse().unwrap_or(body.len() - 1));
            range = format!("Content-Range: bytes {from}-{to}/{}\r\n", body.len());
            (status, body) = (206, body[from..=to].to_vec());
        }
        if head.starts_with("GET") && key.contains("/chunks/") {
            bucket.downloaded += body.len();
        }
        write!(
            stream,
            "HTTP/1.1 {status} -\r\nConnection: close\r\nETag: {etag}\r\nContent-Length: {}\r\n\
             {range}Last-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n\r\n",
            body.len()
        )?;
        let hangs = bucket.takes_hang(&head, &body);
        if hangs || bucket.cuts_downloads {
            body.truncate(LARGE_BYTES);
        }
        stream.write_all(if head.starts_with("HEAD") { &[] } else { &body })?;
        stream.flush()?;
        if hangs {
            bucket.hung_connections.push(Box::new(stream));
        }
        Ok(())
    }

    fn etag(&self, object: &[u8]) -> String {
        let md5 = u128::from_be_bytes(Md5::digest(object).into());
        format!("\"{:032x}\"", if self.has_opaque_etags { !md5 } else { md5 })
    }

    fn takes_hang(&mut self, head: &str, body: &[u8]) -> bool {
        let before = self.hangs.len();
        self.hangs.retain(|method| body.len() <= LARGE_BYTES || !head.starts_with(method));
        self.hangs.len() < before
    }

    fn respond(&mut self, head: &str, body: Vec<u8>) -> Option<(u16, Vec<u8>)> {
        let error = |status, code| {
            let text = format!("<Error><Code>{code}</Code><Message>mock</Message></Error>");
            (status != 0).then(|| (status, text.into_bytes()))
        };
        if let Some((status, code)) = self.faults.pop_front() {
            return error(status, code);
        }
        let mut request = head.split(' ');
        let (method, target) = (request.next()?, request.next()?);
        if let Some(signatures) = &mut self.first_signatures {
            let (date, signature) = (header(head, "x-amz-date")?, header(head, "authorization")?);
            let first = signatures.entry(target.into()).or_insert((date.into(), signature.into()));
            match (first.0 == date, first.1 == signature) {
                (true, true) => return error(503, "SlowDown"),
                (true, false) | (false, true) => return error(403, "SignatureDoesNotMatch"),
                (false, false) => {}
            }
        }
        let key = target.trim_start_matches("/vault/");
        if let Some(prefix) = target.split(['?', '&']).find_map(|it| it.strip_prefix("prefix=")) {
            let prefix = prefix.replace("%2F", "/");
            let objects = self.objects.iter().filter(|(key, _)| key.starts_with(&prefix));
            let entry = |(key, object): (&String, &Vec<u8>)| {
                format!(
                    "<Contents><Key>{key}</Key><Size>{}</Size><ETag>{}</ETag>\
                     <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                    object.len(),
                    self.etag(object)
                )
            };
            let all: String = objects.map(entry).collect();
            return Some((200, format!("<ListBucketResult>{all}</ListBucketResult>").into()));
        }
        match method {
            "PUT" if !head.contains("x-amz-checksum-sha256: ") => error(400, "InvalidRequest"),
            "PUT" => {
                self.objects.insert(key.to_owned(), body);
                Some((200, Vec::new()))
            }
            "DELETE" => {
                self.objects.remove(key);
                Some((204, Vec::new()))
            }
            "POST" => {
                if let Some(status) = self.refuses_bulk_deletion {
                    return error(status, "NotImplemented");
                }
                let text = String::from_utf8(body).unwrap();
                let key = text.split_once("<Key>")?.1.split_once("</Key>")?.0;
                self.objects.remove(key);
                if self.loses_deletions && key.contains("/backups/") {
                    return None;
                }
                let deleted = format!("<Deleted><Key>{key}</Key></Deleted>");
                Some((200, format!("<DeleteResult>{deleted}</DeleteResult>").into()))
            }
            _ => self.objects.get(key).map(|it| (200, it.clone())).or(error(404, "NoSuchKey")),
        }
    }
}

fn backup(home: &Path, endpoint: &str, line: &str, variables: &[(&str, &str)]) -> CommandOutput {
    let mut command = Command::new(program());
    command.env_clear().arg("backup").args(line.split(' ')).args(["--s3-endpoint", endpoint]);
    command.envs([("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "test")]);
    run_to_exit(isolated(command, home).envs(variables.iter().copied()), &[line])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_outlasts_outages_and_ignores_stray_keys() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    let ((bucket, endpoint), placement) = (MockBucket::start(None), cluster.placement_addresses());
    let backup = |line: &str| {
        backup(cluster.home(), &endpoint, line, &[("QUORATE_PLACEMENT", &placement[0])])
    };
    for dir in ["backups", "pending"] {
        for stray in ["", "README", "Icon&#13;", "/x", "20990101T000000.000Z.bak"] {
            bucket.lock().objects.insert(format!("p/{dir}/{stray}"), Vec::new());
        }
    }
    // More failures in a row than the ten that object_store retries by default.
    let outage = [(503, "SlowDown"), (0, ""), (429, "TooManyRequests"), (400, "RequestTimeout")];
    bucket.lock().faults.extend(outage.repeat(3));
    assert!(backup("create s3://vault/p").with_code(0).stderr.contains("retrying"));
    let listed = backup("list s3://vault/p -o plain").with_code(0);
    assert_eq!(listed.stdout.lines().count(), 1, "{listed:?}");
    assert!(listed.stderr.contains("ignoring backups/README"), "{listed:?}");
    backup("verify s3://vault/p").with_code(0);
    backup("restore s3://vault/p latest --into-prefix old/").with_code(0);
    assert_eq!(client.get("old/a").await.unwrap().unwrap(), "1");

    bucket.lock().faults.push_back((403, "AccessDenied"));
    backup("list s3://vault/p").assert_fails(1, &["AccessDenied: mock"]);
    bucket.lock().faults.push_back((503, "SlowDown"));
    backup("list s3://vault/p --s3-retry 0").assert_fails(1, &["SlowDown: mock"]);

    bucket.lock().loses_deletions = true;
    let name = listed.stdout.split('\t').next().unwrap();
    backup(&format!("delete s3://vault/p {name} --yes --s3-retry 0"))
        .assert_fails(2, &["may have been removed"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chunks_are_checked_without_downloads_and_deleted_one_by_one_if_need_be() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let value: Vec<u8> = (0..1_000).map(|_| rand::random()).collect();
    cluster.client().await.put("a", value).await.unwrap();
    let ((bucket, endpoint), placement) = (MockBucket::start(None), cluster.placement_addresses());
    let placement = ("QUORATE_PLACEMENT", placement[0].as_str());
    std::fs::write(cluster.home().join("key"), "5a".repeat(32)).unwrap();
    for (flags, has_opaque_etags) in
        [("", false), ("", true), (" --key-file key", true), (" --key-file key", false)]
    {
        *bucket.lock() = MockBucket { has_opaque_etags, ..MockBucket::default() };
        let run = |verb: &str| {
            let line = format!("{verb} s3://vault/p -o json{flags}");
            backup(cluster.home(), &endpoint, &line, &[placement]).with_code(0)
        };
        // Returns whether the chunk was written, and whether it was downloaded.
        let create = || {
            bucket.lock().downloaded = 0;
            let created: serde_json::Value = serde_json::from_str(&run("create").stdout).unwrap();
            (created["written_bytes"] != 0, bucket.lock().downloaded >= 1_000)
        };
        assert_eq!([create(), create()], [(true, false), (false, false)]);
        // Without the manifests no ETag is known, as for the chunks of an older release.
        bucket.lock().objects.retain(|key, _| !key.contains("/backups/2"));
        assert_eq!([create(), create()], [(false, has_opaque_etags), (false, false)]);
        for (_, chunk) in bucket.lock().objects.iter_mut().filter(|it| it.0.contains("/chunks/")) {
            chunk[500] ^= 1;
        }
        assert!(create().0, "a damaged chunk was reused");
        run("verify");
    }

    let prune = "prune s3://vault/p --key-file key --keep-last 1 --yes";
    for status in [404, 405, 501] {
        bucket.lock().refuses_bulk_deletion = Some(status);
        let refused = backup(cluster.home(), &endpoint, prune, &[]);
        assert!(refused.code != 0, "{refused:?}");
        assert!(refused.stderr.contains("AWS_DISABLE_BULK_DELETE=true"), "{refused:?}");
    }
    backup(cluster.home(), &endpoint, prune, &[("AWS_DISABLE_BULK_DELETE", "true")]).with_code(0);
    assert_eq!(bucket.lock().objects.keys().filter(|key| key.contains("/backups/2")).count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_transfers_are_retried_and_broken_downloads_are_resumed() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let incompressible: Vec<u8> = (0..3 * LARGE_BYTES).map(|_| rand::random()).collect();
    cluster.client().await.put("a", incompressible).await.unwrap();
    let ((bucket, endpoint), placement) = (MockBucket::start(None), cluster.placement_addresses());
    let (home, variables) = (cluster.home(), [("QUORATE_PLACEMENT", placement[0].as_str())]);
    // A hang outlasts this retry period.
    let backup = |line: &str| {
        backup(home, &endpoint, &format!("{line} --s3-retry 5"), &variables).with_code(0);
    };
    backup("create s3://vault/old");
    bucket.lock().hangs = vec!["GET", "PUT"];
    std::thread::scope(|scope| {
        scope.spawn(|| backup("create s3://vault/new"));
        backup("verify s3://vault/old");
    });
    assert_eq!(bucket.lock().hung_connections.len(), 2);
    bucket.lock().cuts_downloads = true;
    backup("verify s3://vault/new");
}

#[test]
fn a_slow_server_gets_more_time() {
    let (home, (bucket, endpoint)) = (tempfile::tempdir().unwrap(), MockBucket::start(None));
    bucket.lock().slow_listing.0 = vec![Duration::from_secs(21); 2];
    // There is no time for a third attempt.
    backup(home.path(), &endpoint, "list s3://vault/p --s3-retry 5", &[]).with_code(0);
}

#[test]
fn a_retry_has_a_new_signature() {
    let (home, (bucket, endpoint)) = (tempfile::tempdir().unwrap(), MockBucket::start(None));
    bucket.lock().first_signatures = Some(BTreeMap::new());
    backup(home.path(), &endpoint, "list s3://vault/p --s3-retry 10", &[]).with_code(0);
}

#[test]
fn a_private_authority_is_trusted_through_aws_ca_bundle() {
    let home = tempfile::tempdir().unwrap();
    for line in ["cert ca", "cert node s3 127.0.0.1", "cert ca --dir other"] {
        run(home.path(), &line.split(' ').collect::<Vec<_>>()).with_code(0);
    }
    let files = TlsFiles::in_folder(home.path().join("certs"), "s3");
    let server = Certificates::open(files, vec!["quorate-node".to_owned()]).unwrap();
    let (_, endpoint) = MockBucket::start(server.current().pages.clone());
    let list = |endpoint: &str, bundle| {
        backup(home.path(), endpoint, "list s3://vault/p", &[("AWS_CA_BUNDLE", bundle)])
    };
    list(&endpoint, "certs/ca.crt").with_code(0);
    list(&endpoint, "other/ca.crt").assert_fails(1, &["unknown authority", "AWS_CA_BUNDLE"]);
    list(&endpoint, "absent").assert_fails(1, &["AWS_CA_BUNDLE: absent cannot be read"]);
}
