//! Which certificates of an S3-compatible store are trusted: those that the machine's authorities or those of
//! `AWS_CA_BUNDLE` have signed, and those that are in either list themselves.
//!
//! OpenSSL checks them, as it does for the AWS CLI and curl. rustls would refuse the usual self-signed certificate, which
//! calls itself an authority.

use super::failure::{Failure, Kind};
use haypile_io::tls::cryptography;
use openssl::error::ErrorStack;
use openssl::stack::Stack;
use openssl::x509::store::X509StoreBuilder;
use openssl::x509::verify::{X509CheckFlags, X509VerifyFlags, X509VerifyParam};
use openssl::x509::{X509, X509PurposeId, X509StoreContext, X509VerifyResult};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, OtherError, SignatureScheme};
use std::error::Error;
use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

const BUNDLE: &str = "AWS_CA_BUNDLE";
/// OpenSSL's security level that refuses SHA-1, and RSA keys of less than 2,048 bits.
const SECURITY_LEVEL: i32 = 2;

#[derive(Debug)]
struct Verifier {
    trusted: Vec<X509>,
    algorithms: WebPkiSupportedAlgorithms,
}

/// The rules for connections to a store. `more`: further authorities, in PEM format.
pub fn rules(more: Option<String>) -> Result<ClientConfig, Box<dyn Error>> {
    // A machine may have no authorities, or some that cannot be read. A store that needs one is refused later.
    let of_machine = rustls_native_certs::load_native_certs().certs;
    let mut trusted: Vec<X509> = of_machine.iter().flat_map(|der| X509::from_der(der)).collect();
    if let Some(file) = std::env::var_os(BUNDLE).filter(|file| !file.is_empty()) {
        let bundle = read_bundle(Path::new(&file));
        trusted.extend(bundle.map_err(|why| format!("{BUNDLE}: {}: {why}", file.display()))?);
    }
    if let Some(pem) = more {
        trusted.extend(X509::stack_from_pem(pem.as_bytes())?);
    }
    let provider = cryptography();
    let verifier = Arc::new(Verifier { trusted, algorithms: provider.signature_verification_algorithms });
    let rules = ClientConfig::builder_with_provider(provider.into()).with_safe_default_protocol_versions()?;
    Ok(rules.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

fn read_bundle(file: &Path) -> Result<Vec<X509>, String> {
    let pem = fs::read(file).map_err(|error| error.to_string())?;
    let all = X509::stack_from_pem(&pem).ok().filter(|all| !all.is_empty());
    all.ok_or_else(|| "it is no file of certificates in PEM format".into())
}

impl Verifier {
    fn check(
        &self,
        certificate: &[u8],
        intermediates: &[CertificateDer<'_>],
        name: &str,
    ) -> Result<X509VerifyResult, ErrorStack> {
        let mut demands = X509VerifyParam::new()?;
        match name.parse::<IpAddr>() {
            Ok(address) => demands.set_ip(address)?,
            Err(_) => demands.set_host(name.trim_end_matches('.'))?,
        }
        demands.set_hostflags(X509CheckFlags::NO_PARTIAL_WILDCARDS);
        demands.set_purpose(X509PurposeId::SSL_SERVER)?;
        demands.set_auth_level(SECURITY_LEVEL);
        // A listed certificate is trusted even if its issuer is not listed.
        demands.set_flags(X509VerifyFlags::PARTIAL_CHAIN)?;
        let (mut store, mut chain) = (X509StoreBuilder::new()?, Stack::new()?);
        store.set_param(&demands)?;
        self.trusted.iter().try_for_each(|trusted| store.add_cert(trusted.clone()))?;
        intermediates.iter().try_for_each(|der| chain.push(X509::from_der(der)?))?;
        let certificate = X509::from_der(certificate)?;
        X509StoreContext::new()?.init(&store.build(), &certificate, &chain, |context| {
            Ok(match (context.verify_cert()?, context.error()) {
                (false, X509VerifyResult::OK) => X509VerifyResult::APPLICATION_VERIFICATION,
                (_, result) => result,
            })
        })
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let why = match self.check(certificate, intermediates, &name.to_str()) {
            Ok(X509VerifyResult::OK) => return Ok(ServerCertVerified::assertion()),
            Ok(refused) => refused.error_string().to_owned(),
            Err(errors) => dial::trust::reason(&errors),
        };
        let why = format!("its certificate is refused: {why} (check {BUNDLE})");
        Err(OtherError(Arc::new(Failure::new(Kind::Unreachable, why))).into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        // rustls cannot read a certificate of version 1, which `openssl x509 -req` makes.
        let key = X509::from_der(certificate).and_then(|of| of.public_key()?.public_key_to_der());
        let key = key.map_err(|_| CertificateError::BadEncoding)?;
        verify_tls13_signature_with_raw_key(message, &key.into(), signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
