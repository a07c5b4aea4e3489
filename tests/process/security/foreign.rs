//! Certificates made by `openssl`: each one works, or the error names the cause.

use std::process::Command;

use quorate_proto::tls::Certificates;
use quorate_test_support::ClusterPermit;

use super::*;

/// `key NAME [OPTIONS]`, `root NAME DAYS` and `sign NAME ISSUER DAYS EXTENSIONS [OPTIONS]` write
/// `NAME.key` and `NAME.crt`. The script starts with the authority `ca` and the node `n`.
/// `node [ISSUER]` signs `n` again, and `mid DAYS` signs it with a new intermediate authority.
const PRELUDE: &str = r#"
set -e
key() { local n=$1; shift; openssl genpkey -out $n.key ${@:--algorithm EC -pkeyopt ec_paramgen_curve:P-256}; }
root() { openssl req -x509 -new -key $1.key -subj /CN=$1 -days $2 -addext basicConstraints=critical,CA:TRUE -config /dev/null -out $1.crt; }
sign() {
    local cn=${1/#n/quorate-node}
    openssl req -new -key $1.key -subj /CN=$cn |
        openssl x509 -req -CA $2.crt -CAkey $2.key -set_serial $RANDOM -days $3 -extfile <(printf "$4") ${@:5} -out $1.crt
}
SAN='subjectAltName=IP:127.0.0.1\n' CA='basicConstraints=CA:TRUE\n'
node() { sign n ${1:-ca} 300 "$SAN" ${@:2}; }
mid() { key mid; sign mid ca $1 "${2:-$CA}" ${@:3}; node mid; }
key ca; root ca 900; key n; node
"#;

fn generate(script: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = Command::new("bash");
    let output =
        shell.arg("-c").arg([PRELUDE, script].concat()).current_dir(&dir).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    dir
}

/// Loads the files as a node does, and returns the days until they expire.
fn days_left(script: &str) -> u64 {
    let dir = generate(script);
    let names = vec!["quorate-node".to_owned()];
    let certificates = Certificates::open(TlsFiles::in_folder(&dir, "n"), names);
    let certificates = certificates.and_then(|it| it.advertise("127.0.0.1:1").map(|()| it));
    let expires_ms =
        certificates.unwrap_or_else(|error| panic!("{script}: {error}")).current().expires_ms;
    (expires_ms / 1_000 - std::time::UNIX_EPOCH.elapsed().unwrap().as_secs()).div_ceil(86_400)
}

#[test]
fn common_formats_load() {
    for script in [
        "openssl genrsa -traditional -out n.key 2048; node",
        "key ca -algorithm RSA; root ca 900; node ca -sha512",
        "key n -algorithm ED25519; node",
        "openssl ecparam -genkey -name secp384r1 -out n.key; node",
        "openssl x509 -in n.crt -text -out t; cat n.key t | sed 's/$/\\r/' | tee n.crt > t2; mv t2 n.key",
        "mid 800; cat mid.crt >> n.crt",
        "mid 800; cat ca.crt mid.crt n.crt > t; mv t n.crt",
        "mid 800; cp mid.crt ca.crt",
    ] {
        assert_eq!(days_left(script), 300, "{script}");
    }
}

#[test]
fn expiry_is_that_of_the_verified_path() {
    for (days, script) in [
        (20, "root ca 20"),
        (20, "mid 20; cat mid.crt >> n.crt"),
        (20, "root ca 20; mid 800; cat mid.crt >> ca.crt"),
        // A CA with the same name but another key is not on the verified path.
        (20, "root ca 20; cp ca.crt t; key ca; root ca 900; cat t >> ca.crt"),
        // If a file has both an old and a renewed CA or intermediate, the renewed one counts.
        (300, "cp ca.crt t; root ca 20; cat t >> ca.crt"),
        (300, "mid 20; cat mid.crt >> n.crt; sign mid ca 800 $CA; cat mid.crt >> n.crt"),
        (300, "key old; root old 20; cat old.crt | tee -a n.crt >> ca.crt"),
    ] {
        assert_eq!(days_left(script), days, "{script}");
    }
}

#[test]
fn a_refusal_names_the_cause() {
    let p521 = "-algorithm EC -pkeyopt ec_paramgen_curve:P-521";
    for (cause, script) in [
        ("is encrypted", "openssl pkey -in n.key -aes128 -passout pass:abcd -out t; mv t n.key"),
        ("is encrypted", "openssl ec -in n.key -aes128 -passout pass:abcd -out t; mv t n.key"),
        ("DER", "openssl pkey -in n.key -outform der -out t; mv t n.key"),
        ("DER", "openssl x509 -in n.crt -outform der -out t; mv t n.crt"),
        ("signing request", "openssl req -new -key n.key -subj /CN=n -out n.crt"),
        ("is an ECDSA P-521 key", &format!("key n {p521}; node")),
        ("with an ECDSA P-521 key", &format!("key ca {p521}; root ca 900; node")),
        (
            "explicit curve",
            "openssl ecparam -genkey -name prime256v1 -param_enc explicit -out n.key; node",
        ),
        ("RSA key of 1024 bits", "openssl genrsa -out n.key 1024; node"),
        ("RSA key of 1024 bits", "openssl genrsa -out ca.key 1024; root ca 900; node"),
        ("Ed448", "key n -algorithm ED448; node"),
        ("ECDSA and SHA-512", "node ca -sha512"),
        ("signed with ECDSA and SHA-512", "mid 800 $CA -sha512; cat mid.crt >> n.crt"),
        ("CA:TRUE", "sign n ca 300 $SAN$CA"),
        ("no subject alternative name", "sign n ca 300 basicConstraints=CA:FALSE"),
        ("DNS: instead of IP:", "sign n ca 300 subjectAltName=DNS:127.0.0.1"),
        ("add clientAuth", "sign n ca 300 ${SAN}extendedKeyUsage=serverAuth"),
        ("add serverAuth", "sign n ca 300 ${SAN}extendedKeyUsage=clientAuth"),
        ("critical extension", "sign n ca 300 ${SAN}1.2.3.4=critical,DER:0500"),
        ("\"CN=mid\", which tls.ca does not hold", "mid 800"),
        (
            "\"CN=ca\", which tls.ca does not hold",
            "mid 800; cat mid.crt >> n.crt; key x; root x 9; mv x.crt ca.crt",
        ),
        ("not an authority", "mid 800 basicConstraints=CA:FALSE; cat mid.crt >> n.crt"),
        ("different key", "key ca; root ca 900"),
    ] {
        let start = "placement --listen=127.0.0.1:0 --status-address= --data=never";
        let files = "--tls-ca=ca.crt --tls-cert=n.crt --tls-key=n.key";
        quorate(generate(script).path(), &format!("{start} {files}")).assert_fails(1, &[cause]);
    }
}

#[test]
fn cert_signs_for_another_tools_authority_only_under_its_exact_name() {
    let with_subject = |subject: &str| {
        generate(&format!(
            "openssl req -x509 -new -key ca.key -multivalue-rdn -subj {subject} -days 900 \
             -addext basicConstraints=critical,CA:TRUE -config /dev/null -out ca.crt; node"
        ))
    };
    let renew = "cert node n 127.0.0.1 --renew --dir .";

    let dir = with_subject("/C=DE/O=example/CN=root");
    quorate(dir.path(), renew).with_code(0);
    Certificates::open(TlsFiles::in_folder(&dir, "n"), vec!["quorate-node".to_owned()]).unwrap();

    for subject in ["/DC=com/DC=example/CN=root", "/OU=a/OU=b/CN=root", "/O=example+CN=root"] {
        let dir = with_subject(subject);
        let before = fs::read(dir.path().join("n.crt")).unwrap();
        for command in [renew, "cert client shop --dir ."] {
            quorate(dir.path(), command).assert_fails(1, &["ca.crt", "sign with that tool"]);
        }
        assert_eq!(fs::read(dir.path().join("n.crt")).unwrap(), before, "{subject}");
        assert!(!dir.path().join("shop.key").exists(), "{subject}");
    }
}

#[test]
fn a_client_certificate_is_refused_only_if_no_server_could_accept_it() {
    let load = |script| Dialer::tls(TlsFiles::in_folder(generate(script).path(), "n"));
    let server_only = load("sign n ca 300 extendedKeyUsage=serverAuth").unwrap_err();
    assert!(server_only.to_string().contains("add clientAuth"), "{server_only}");
    // Servers may trust an authority that the client does not.
    load("key other; root other 900; node other").unwrap();
}

/// Issues two client certificates from authorities that have the name of `ca` and another type of
/// key. Only the servers trust the issuer of `rotated`. `ca` has signed the issuer of `linked`.
const REKEYED_AUTHORITIES: &str = r"
mkdir servers rsa; cp n.crt servers/node.crt; cp n.key servers/node.key
(cd rsa; key ca -algorithm RSA; root ca 900)
cat ca.crt rsa/ca.crt > servers/ca.crt
key rotated; sign rotated rsa/ca 300 extendedKeyUsage=clientAuth
mkdir link; (cd link; key ca -algorithm ED25519; sign ca ../ca 800 $CA)
key linked; sign linked link/ca 300 extendedKeyUsage=clientAuth; cat link/ca.crt >> linked.crt
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_sdk_and_the_cli_accept_a_certificate_from_a_rekeyed_authority() {
    let _permit = tokio::task::spawn_blocking(ClusterPermit::take).await.unwrap();
    let dir = generate(REKEYED_AUTHORITIES);
    let home = dir.path();
    let single_store = ["--initial-stores=1", "--replicas=1"].map(str::to_owned);
    let mut member = TestProcess::new(home, "placement", 1, single_store.into());
    let members = [member.address.clone()];
    let placement = format!("--placement={}", members[0]);
    let mut store = TestProcess::new(home, "store", 1, vec![placement.clone()]);
    for node in [&mut member, &mut store] {
        use_certificates(node, &home.join("servers"));
        node.start();
        await_text("200 OK", || https(&dialer(home, "n"), &node.status_address, "/ready"));
    }
    for name in ["rotated", "linked"] {
        connect(dialer(home, name), &members).await.put("writer", name).await.unwrap();
        let files = format!("--tls-ca=ca.crt --tls-cert={name}.crt --tls-key={name}.key");
        let get = format!("kv get writer {placement} {files}");
        assert_eq!(quorate(home, &get).with_code(0).stdout.trim(), name);
    }
}
