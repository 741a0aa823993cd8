//! Stores with certificates of their own: one that is refused although it is trusted, and one that is taken although it is
//! not.

use super::faults::{archived, ends, options, program};
use super::store::Store;
use super::*;
use haypile_tests::certificates::Certificates;
use std::sync::Arc;

const ARCHIVE: &str = "s3://bucket/node";
const MADE: &str = r#"
    name=subjectAltName=IP:127.0.0.1
    key own; openssl req -x509 -key own.key -subj /CN=store -addext $name -out own.crt
    key other; openssl req -x509 -key other.key -subj /CN=store -addext subjectAltName=IP:127.0.0.2 -out other.crt
    key between; sign between ca $CA
    key below; sign below between $name; cat between.crt >> below.crt
    key forged; sign forged server $name; cat server.crt >> forged.crt
    cat stranger.crt ca.crt > several.crt
"#;

fn endpoint(store: &Arc<Store>, certificates: &Certificates, name: &str) -> String {
    let [certificate, key] = ["crt", "key"].map(|kind| certificates.path(&format!("{name}.{kind}")));
    format!("https://127.0.0.1:{}", store.encrypt(&certificate, &key))
}

#[test]
fn a_store_is_trusted_as_far_as_the_bundle_says() {
    let (store, certificates) = (Store::start(), Certificates::generate());
    certificates.run(MADE);
    certificates.make("expired", "leaf", "ca", -1);
    let (own, bundle) = (endpoint(&store, &certificates, "own"), certificates.path("own.crt"));
    let mut server =
        Server::start(options(&store, ARCHIVE, &[("AWS_ENDPOINT_URL_S3", &own), ("AWS_CA_BUNDLE", &bundle)]));
    archived(&server);
    server.terminate();
    let cases = [
        ("own", "SSL_CERT_FILE", "own.crt", None),
        ("server", "AWS_CA_BUNDLE", "several.crt", None),
        ("server", "AWS_CA_BUNDLE", "server.crt", None),
        ("below", "AWS_CA_BUNDLE", "ca.crt", None),
        ("own", "AWS_CA_BUNDLE", "ca.crt", Some("certificate is refused: self")),
        ("other", "AWS_CA_BUNDLE", "other.crt", Some("certificate is refused: IP address mismatch")),
        ("expired", "AWS_CA_BUNDLE", "ca.crt", Some("certificate has expired")),
        ("forged", "AWS_CA_BUNDLE", "ca.crt", Some("certificate is refused")),
        ("own", "AWS_CA_BUNDLE", "missing.crt", Some("missing.crt: No such file")),
        ("own", "AWS_CA_BUNDLE", "own.key", Some("no file of certificates")),
    ];
    thread::scope(|scope| {
        for (shown, variable, trusted, refusal) in cases {
            let mut verify = program(&store, &["backup", "verify", ARCHIVE]);
            verify.env("AWS_ENDPOINT_URL_S3", endpoint(&store, &certificates, shown));
            verify.env(variable, certificates.path(trusted));
            scope.spawn(move || {
                let said = ends(&mut verify, refusal.is_none());
                assert!(said.contains(refusal.unwrap_or("can be restored")), "{shown}, {trusted}: {said}");
            });
        }
    });

    let token = certificates.path("token");
    fs::write(&token, "token").expect("it is ours");
    let mut verify = program(&store, &["backup", "verify", ARCHIVE]);
    verify.env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY").env("AWS_ROLE_ARN", "role");
    verify.envs([("AWS_ENDPOINT_URL_S3", &own), ("AWS_ENDPOINT_URL_STS", &own)]);
    ends(verify.envs([("AWS_WEB_IDENTITY_TOKEN_FILE", &token), ("AWS_CA_BUNDLE", &bundle)]), true);
}
