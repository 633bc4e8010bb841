//! Decides which callers may use the gateway.

use std::path::PathBuf;

use axum::http::{HeaderMap, header};
use ticketing_core::auth::token::AuthToken;
use ticketing_security::files;
use ticketing_security::rebinding::is_local_name;
use ticketing_security::tls::Acceptor;

use super::problem::{Code, Problem};

const TOKEN_VARIABLE: &str = "TICKETING_GATEWAY_TOKEN";
const PROXY_HEADERS: [&str; 4] = ["forwarded", "via", "x-forwarded-for", "x-real-ip"];

pub(super) type Authorization = Result<Option<AuthToken>, Problem>;

/// The files that [`GatewayAuth`] is loaded from, at startup and on SIGHUP.
#[derive(Clone, Debug, clap::Args)]
pub struct AccessFiles {
    /// Require this bearer token, or the one in TICKETING_GATEWAY_TOKEN. Repeat it to accept several.
    #[arg(long, value_name = "FILE")]
    bearer_token_file: Vec<PathBuf>,
    /// Serve HTTPS with this PEM certificate chain.
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The certificate's PEM key.
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
}

/// Whether a connection meets its listener's requirement for TLS.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    /// TLS, or cleartext where the listener allows it.
    Allowed,
    LacksTls,
}

/// The accepted bearer tokens and the gateway's certificate.
pub struct GatewayAuth {
    files: AccessFiles,
    tokens: Vec<AuthToken>,
    pub(super) tls: Option<Acceptor>,
}

impl GatewayAuth {
    /// # Errors
    /// A message with the file, the cause and a remedy.
    pub fn load(files: AccessFiles) -> Result<Self, String> {
        let mut tokens = Vec::new();
        if let Some(value) = std::env::var_os(TOKEN_VARIABLE) {
            let token = AuthToken::new(value.as_encoded_bytes(), TOKEN_VARIABLE)?;
            tokens.push(fit_for_header(token, TOKEN_VARIABLE)?);
        }
        for path in &files.bearer_token_file {
            tokens.push(fit_for_header(files::read_token(path)?, path.display())?);
        }
        let tls = files.tls_cert.as_ref().zip(files.tls_key.as_ref());
        let tls = tls
            .map(|(cert, key)| Acceptor::named("gateway", cert, key))
            .transpose()?;
        Ok(Self { files, tokens, tls })
    }

    /// Checks that the gateway may listen on an address other than loopback.
    ///
    /// # Errors
    /// The missing protection and the flags that add it.
    pub fn check_exposure(&self, allow_cleartext: bool) -> Result<(), &'static str> {
        if self.tokens.is_empty() {
            Err(
                "it needs a bearer token; pass --bearer-token-file FILE or set TICKETING_GATEWAY_TOKEN",
            )
        } else {
            self.check_encryption(allow_cleartext)
        }
    }

    /// Like [`Self::check_exposure`], for the rooms listener, which takes no bearer token.
    pub fn check_encryption(&self, allow_cleartext: bool) -> Result<(), &'static str> {
        if self.tls.is_none() && !allow_cleartext {
            Err(
                "it needs TLS; pass --tls-cert and --tls-key, or --allow-cleartext on a trusted network",
            )
        } else {
            Ok(())
        }
    }

    /// Whether callers must send a bearer token, and cannot encrypt it.
    #[must_use]
    pub fn exposes_token(&self) -> bool {
        !self.tokens.is_empty() && self.tls.is_none()
    }

    /// The URL scheme that callers must use.
    #[must_use]
    pub fn scheme(&self) -> &'static str {
        self.tls.as_ref().map_or("http", |_| "https")
    }

    pub(super) fn reload(&mut self) {
        match Self::load(self.files.clone()) {
            Ok(access) => {
                *self = access;
                tracing::info!(
                    "reloaded the bearer tokens and the certificate; a changed client.toml needs a restart"
                );
            }
            Err(error) => tracing::error!("reload failed; keeping the current settings: {error}"),
        }
    }

    pub(super) fn warn_of_expiry(&self) {
        if let Some(warning) = self.tls.as_ref().and_then(|tls| tls.expiry().warning()) {
            // The rest is the remedy for a node.
            let finding = warning.split("; ").next().unwrap_or_default();
            tracing::warn!("{finding}; replace its files");
        }
    }

    /// Whether a result of [`Self::authorize`] still holds after a reload.
    pub(super) fn accepts(&self, token: Option<&AuthToken>) -> bool {
        token.is_none_or(|token| self.tokens.contains(token))
    }

    /// Returns the caller's bearer token, or `None` if the gateway requires none.
    pub(super) fn authorize(&self, headers: &HeaderMap) -> Authorization {
        // `none` means that the user typed the URL.
        let is_from_page = headers.contains_key(header::ORIGIN)
            || headers
                .get("sec-fetch-site")
                .is_some_and(|site| site != "none");
        if is_from_page {
            return Err(Code::Forbidden.because("web pages may not use the gateway; call it from a server, without an Origin or Sec-Fetch-Site header"));
        }
        if self.tokens.is_empty() {
            let cause = match (is_proxied(headers), is_local_name(headers)) {
                (true, _) => "the request came through a proxy",
                (_, false) => "the Host header is neither an IP address nor localhost",
                _ => return Ok(None),
            };
            return Err(Code::Forbidden.because(format_args!(
                "{cause}; that requires a gateway with --bearer-token-file"
            )));
        }
        let value = headers.get(header::AUTHORIZATION);
        let shown = value
            .and_then(|it| it.to_str().ok()?.split_once(' '))
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
            .map_or("", |(_, shown)| shown.trim_start());
        match self.tokens.iter().find(|it| it.is(shown.as_bytes())) {
            Some(token) => Ok(Some(token.clone())),
            None => Err(Code::Unauthorized
                .because("send the gateway's token as `Authorization: Bearer TOKEN`")),
        }
    }
}

pub(super) fn is_proxied(headers: &HeaderMap) -> bool {
    PROXY_HEADERS.iter().any(|&name| headers.contains_key(name))
}

fn fit_for_header(token: AuthToken, source: impl std::fmt::Display) -> Result<AuthToken, String> {
    match token.bytes().iter().all(u8::is_ascii_graphic) {
        true => Ok(token),
        false => Err(format!(
            "the token in {source} cannot be sent in an HTTP header; use one line of ASCII without spaces"
        )),
    }
}
