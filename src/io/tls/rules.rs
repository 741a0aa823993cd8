//! The TLS settings that all connections share: this node's certificate, and the authorities that it trusts.

use dial::trust::{ClientRules, Trust, authorities, certificates, context, has_authorities, key, reason};
use haypile_base::config::{ClientCertificates, Config};
use haypile_base::util::locked;
use openssl::ssl::{SslContext, SslContextBuilder, SslOptions, SslSessionCacheMode, SslVerifyMode};
use std::io;
use std::sync::{Arc, Mutex};

/// The rules for connections that come from now on. All cores share them; locked only for a moment.
#[derive(Default)]
pub struct TlsRules(Mutex<Option<Arc<SslContext>>>);

/// The rules for connections to other nodes, to a Redis that this node replicates from, and to etcd.
static TO_OTHERS: Mutex<Option<Arc<ClientRules>>> = Mutex::new(None);

impl TlsRules {
    /// None while there is no `tls-port`.
    pub fn now(&self) -> Option<Arc<SslContext>> {
        locked(&self.0).clone()
    }

    /// Reads the files that the configuration names. If that fails, the rules stay as they are.
    pub fn load(&self, config: &Config) -> Result<(), String> {
        config.check_links()?;
        let served = (config.tls_port > 0).then(|| read(config)).transpose()?;
        let to_others = config.encrypts_links().then(|| read_for_links(config)).transpose()?;
        // Redis starts then, too: the directory is searched at each handshake, and may be filled later.
        if (served.is_some() || to_others.is_some())
            && !config.tls_ca_cert_dir.is_empty()
            && let Err(why) = has_authorities(&config.tls_ca_cert_dir)
        {
            tracing::warn!(why, "tls-ca-cert-dir has no authority");
        }
        if let Some(served) = served {
            *locked(&self.0) = Some(Arc::new(served));
        }
        if let Some(to_others) = to_others {
            trust(to_others);
        }
        Ok(())
    }
}

/// Sets the rules for outgoing connections in a tool, which has no node configuration.
pub fn trust(rules: Arc<ClientRules>) {
    *locked(&TO_OTHERS) = Some(rules);
}

/// The rules for connections that this process makes.
pub fn to_others() -> io::Result<Arc<ClientRules>> {
    let rules = locked(&TO_OTHERS).clone();
    rules.ok_or_else(|| io::Error::other("no certificates have been read for connections to others"))
}

fn read(config: &Config) -> Result<SslContext, String> {
    let (file, dir) = (&*config.tls_ca_cert_file, &*config.tls_ca_cert_dir);
    let verify = match config.tls_auth_clients {
        ClientCertificates::No => SslVerifyMode::NONE,
        _ if file.is_empty() && dir.is_empty() => {
            return Err("tls-auth-clients needs tls-ca-cert-file: who signs the clients' certificates".into());
        }
        ClientCertificates::Optional => SslVerifyMode::PEER,
        ClientCertificates::Yes => SslVerifyMode::PEER | SslVerifyMode::FAIL_IF_NO_PEER_CERT,
    };
    let mut context = context()?;
    context.set_verify(verify);
    authorities(&mut context, file, dir).map_err(|why| format!("tls-ca-cert-file {why}"))?;
    if config.tls_cert_file.is_empty() {
        return Err("tls-port needs tls-cert-file".to_owned());
    }
    certificates(&mut context, &config.tls_cert_file).map_err(|why| format!("tls-cert-file {why}"))?;
    if config.tls_key_file.is_empty() {
        return Err("tls-port needs tls-key-file".to_owned());
    }
    key(&mut context, &config.tls_key_file, config.tls_key_file_pass.as_bytes())
        .map_err(|why| format!("tls-key-file {why}"))?;
    choose_ciphers(&mut context, config)?;
    // Clients resume sessions by tickets, which take no memory here, and are void when the files are read again.
    context.set_session_cache_mode(SslSessionCacheMode::OFF);
    context.set_session_id_context(b"haypile").map_err(|errors| reason(&errors))?;
    Ok(context.build())
}

fn read_for_links(config: &Config) -> Result<Arc<ClientRules>, String> {
    let Config { tls_ca_cert_file, tls_ca_cert_dir, tls_client_cert_file, tls_client_key_file, .. } = config;
    if tls_ca_cert_file.is_empty() && tls_ca_cert_dir.is_empty() {
        let why = "encrypted connections to others need tls-ca-cert-file or tls-ca-cert-dir: who signs their certificates";
        return Err(why.into());
    }
    // As in Redis, a certificate for links counts only together with its key.
    let (certificate, key, password) = match tls_client_cert_file.is_empty() || tls_client_key_file.is_empty()
    {
        true => (&config.tls_cert_file, &config.tls_key_file, &config.tls_key_file_pass),
        false => (tls_client_cert_file, tls_client_key_file, &config.tls_client_key_file_pass),
    };
    let trust = Trust {
        authorities: tls_ca_cert_file,
        authorities_dir: tls_ca_cert_dir,
        certificate,
        key,
        anybody: false,
    };
    let rules = trust.rules_with(password.as_bytes(), |context| choose_ciphers(context, config));
    rules.map_err(|why| format!("for connections to others: {why}"))
}

/// Applies what the configuration says of versions and ciphers.
fn choose_ciphers(context: &mut SslContextBuilder, config: &Config) -> Result<(), String> {
    const VERSIONS: [(&str, SslOptions); 4] = [
        ("TLSv1", SslOptions::NO_TLSV1),
        ("TLSv1.1", SslOptions::NO_TLSV1_1),
        ("TLSv1.2", SslOptions::NO_TLSV1_2),
        ("TLSv1.3", SslOptions::NO_TLSV1_3),
    ];
    let Config { tls_protocols, tls_ciphers, tls_ciphersuites, .. } = config;
    if !tls_protocols.trim().is_empty() {
        context.set_options(VERSIONS.into_iter().map(|(_, off)| off).collect());
    }
    for word in tls_protocols.split_whitespace() {
        let version = VERSIONS.into_iter().find(|(name, _)| name.eq_ignore_ascii_case(word));
        let unknown = || format!("tls-protocols: {word} is none of TLSv1, TLSv1.1, TLSv1.2 and TLSv1.3");
        context.clear_options(version.ok_or_else(unknown)?.1);
    }
    if tls_ciphers.contains('\0') || tls_ciphersuites.contains('\0') {
        return Err("the name of a cipher cannot contain a zero byte".to_owned());
    }
    if !tls_ciphers.is_empty() {
        context.set_cipher_list(tls_ciphers).map_err(|errors| format!("tls-ciphers: {}", reason(&errors)))?;
    }
    if !tls_ciphersuites.is_empty() {
        let chosen = context.set_ciphersuites(tls_ciphersuites);
        chosen.map_err(|errors| format!("tls-ciphersuites: {}", reason(&errors)))?;
    }
    if config.tls_prefer_server_ciphers {
        context.set_options(SslOptions::CIPHER_SERVER_PREFERENCE);
    }
    Ok(())
}
