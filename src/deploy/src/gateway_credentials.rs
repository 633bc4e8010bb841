//! Derives the credentials of the deployed gateways.
//!
//! Only a gateway credential gets the signing keys of waiting rooms, so a gateway cannot share its application's. For
//! each credential NAME that gateways use, the nodes get a second one, `gateway-NAME`, with the same rights. Its tokens
//! are HMACs of the application's, keyed with a secret that stays in the state directory. The directory has no copy of
//! it, so editing, rotating or revoking NAME always does the same to `gateway-NAME`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use ticketing_core::auth::credentials::{GATEWAY_NAME, gateway_name, is_gateway_name};
use ticketing_core::auth::token::AuthToken;
use ticketing_node::config::{CredentialEntry, CredentialsFile};
use ticketing_node::limits::CREDENTIAL_NAME_BYTES;

use crate::layout::sha256;
use crate::state::{Files, Member, State, USED_FILE};

pub(crate) const SECRET_FILE: &str = "gateways.secret";
pub(crate) const CREDENTIALS_FILE: &str = "credentials.toml";

/// The files that the hosts get in addition to the state directory's, or in place of them, by their paths there.
pub(crate) fn derive(state: &State) -> Files {
    let Some(secret) = secret(state) else {
        return Files::new();
    };
    let mut files = Files::new();
    for name in applications(state) {
        let path = format!("client-{name}/client.token");
        if let Some(token) = state.files.get(&path) {
            files.insert(path, derive_token(&secret, token));
        }
    }
    for node in &state.nodes {
        files.extend(derive_for_node(state, &secret, node));
    }
    files
}

/// The token of the gateways that use the credential `name`, given that credential's own token.
pub(crate) fn token(state: &State, name: &str, application_token: &[u8]) -> Vec<u8> {
    match secret(state) {
        Some(secret) if !is_gateway_name(name) => derive_token(&secret, application_token),
        _ => application_token.to_vec(),
    }
}

/// Returns `None` if the state directory has no usable secret yet.
pub(crate) fn secret(state: &State) -> Option<AuthToken> {
    AuthToken::new(state.text(SECRET_FILE).as_bytes(), SECRET_FILE).ok()
}

/// The credentials that the inventory has given to gateways, unless they were made for gateways.
fn applications(state: &State) -> impl Iterator<Item = &str> {
    let names = state.text(USED_FILE).lines();
    names.filter(|name| !is_gateway_name(name))
}

/// The contents of a gateway's token file: an HMAC of its application's token.
fn derive_token(secret: &AuthToken, application_token: &[u8]) -> Vec<u8> {
    // `check-config` reports an invalid token before any host gets it.
    let application_token = ticketing_input::token::parse(application_token).unwrap_or_default();
    let token = hex::encode(secret.derive(&application_token));
    format!("{token}\n").into()
}

/// The derived token files of one node, and its `credentials.toml` with an entry for each derived credential.
fn derive_for_node(state: &State, secret: &AuthToken, node: &Member) -> Files {
    let text = state.text(&node.path(CREDENTIALS_FILE));
    // `check-config` reports an invalid file before any host gets it.
    let CredentialsFile(listed) = toml::from_str(text).unwrap_or_default();
    let mut files = Files::new();
    let mut added = BTreeMap::new();
    for application in applications(state) {
        let Some(entry) = listed.get(application) else {
            continue;
        };
        let name = free_name(application, &listed);
        let mut derive_file = |source: &Path, suffix: &str| {
            let file = format!("credential-{name}{suffix}");
            if let Some(token) = state.files.get(&node.path(&source.to_string_lossy())) {
                files.insert(node.path(&file), derive_token(secret, token));
            }
            PathBuf::from(file)
        };
        let derived = CredentialEntry {
            token_file: derive_file(&entry.token_file, ".token"),
            previous_token_file: (entry.previous_token_file.as_deref())
                .map(|source| derive_file(source, ".previous.token")),
            ..entry.clone()
        };
        added.insert(name, derived);
    }
    if !added.is_empty() {
        let tables = toml::to_string(&added).expect("the paths are text");
        let text = format!("{text}\n# The deployment derives these for its gateways.\n{tables}");
        files.insert(node.path(CREDENTIALS_FILE), text.into());
    }
    files
}

/// `gateway-NAME`, unless that is too long or the operator has taken it.
fn free_name(application: &str, listed: &BTreeMap<String, CredentialEntry>) -> String {
    let usual = gateway_name(application);
    if usual.len() <= CREDENTIAL_NAME_BYTES && !listed.contains_key(&usual) {
        return usual;
    }
    format!("{GATEWAY_NAME}-{:.12}", sha256(application.as_bytes()))
}
