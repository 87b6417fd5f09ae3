//! Tokens with which clients authenticate, and their rights.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_rocks_grpc::internal::RateLimitedLog;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use tokio::sync::watch;

use crate::hex::from_hex;

/// The name of a token that has none in the file. Clients may give this name for every token.
pub const DEFAULT_NAME: &str = "default";

/// Rights of a client. Each value includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rights {
    /// Read keys, metrics and the state of the cluster.
    Read,
    /// Change keys.
    Write,
    /// Change members and leadership, copy the store, and see and disconnect other clients.
    Admin,
}

impl Rights {
    fn parse(word: &str) -> Option<Self> {
        let all = [Rights::Read, Rights::Write, Rights::Admin];
        all.into_iter().find(|rights| rights.name() == word)
    }

    /// Returns the word for these rights in the token file.
    pub fn name(self) -> &'static str {
        match self {
            Rights::Read => "read",
            Rights::Write => "write",
            Rights::Admin => "admin",
        }
    }
}

/// A token, of which only the hash is stored.
#[derive(PartialEq, Eq)]
pub struct Token {
    /// Name of the client, or of its kind.
    pub name: String,
    /// Rights of the client.
    pub rights: Rights,
    hash: [u8; 32],
}

impl Token {
    /// Creates a token from the secret or its hash.
    fn new(name: &str, rights: Rights, secret: &str) -> Result<Self, String> {
        let hash = match secret.strip_prefix("sha256:") {
            None => hash_of(secret.as_bytes()),
            Some(digits) => {
                from_hex(digits).ok_or("`sha256:` must be followed by 64 hexadecimal digits")?
            }
        };
        Ok(Token {
            name: name.to_owned(),
            rights,
            hash,
        })
    }
}

impl fmt::Debug for Token {
    /// Formats the name alone, so that no log contains the hash.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// The tokens of `--auth-token-file`. Each line has a name, the rights, and the token or its hash:
///
/// ```text
/// # This is a comment.
/// shop     write  9f2c61d0a7
/// grafana  read   sha256:5994471abb..
/// ```
///
/// 1. If the file has only one word, that is a token with all rights.
/// 2. Several lines may have the same name, so that a client can change its token without an
///    interruption. Each token has one line.
/// 3. A file that cannot be used does not change the tokens.
pub struct Tokens {
    path: PathBuf,
    current: watch::Sender<Vec<Arc<Token>>>,
    refused: RateLimitedLog,
}

impl Tokens {
    /// Reads the file.
    ///
    /// # Errors
    /// Returns why the file cannot be used, without its content.
    pub fn read(path: PathBuf) -> Result<Self, String> {
        let current = watch::Sender::new(load(&path)?);
        Ok(Tokens {
            path,
            current,
            refused: RateLimitedLog::default(),
        })
    }

    /// Reads the file again. Connected clients whose token is gone have to authenticate again.
    ///
    /// # Errors
    /// Returns why the file cannot be used; the tokens have not changed.
    pub fn reload_now(&self) -> Result<(), String> {
        let tokens =
            load(&self.path).map_err(|e| format!("{e}; the previous tokens stay valid"))?;

        let has_changed = self.current.send_if_modified(|current| {
            let has_changed = *current != tokens;
            *current = tokens;
            has_changed
        });
        if has_changed {
            tracing::info!("the tokens in {} have changed", self.path.display());
        }
        Ok(())
    }

    /// Returns the token that a client has presented, if it is valid.
    pub fn find(&self, presented: &[u8]) -> Option<Arc<Token>> {
        find(&self.current.borrow(), presented)
    }

    /// Logs that this client has presented a wrong token.
    pub fn log_refusal(&self, client: impl fmt::Display) {
        self.refused
            .warn(|| format!("client {client}: wrong token"));
    }

    /// Returns whether a token has this name.
    pub fn has_name(&self, name: &[u8]) -> bool {
        let tokens = self.current.borrow();
        tokens.iter().any(|token| token.name.as_bytes() == name)
    }
}

/// Compares the presented token with every valid one, each in constant time.
fn find(tokens: &[Arc<Token>], presented: &[u8]) -> Option<Arc<Token>> {
    let hash = hash_of(presented);
    let mut found = None;
    for token in tokens {
        if token.hash.ct_eq(&hash).into() {
            found = Some(token);
        }
    }
    found.cloned()
}

fn hash_of(token: &[u8]) -> [u8; 32] {
    Sha256::digest(token).into()
}

fn load(path: &Path) -> Result<Vec<Arc<Token>>, String> {
    let text = std::fs::read_to_string(path).map_err(|e| format!("cannot read it: {e}"));
    let tokens = text.and_then(|text| parse(&text));
    tokens.map_err(|e| format!("--auth-token-file {}: {e}", path.display()))
}

/// Parses the content of a token file. Errors never show it.
fn parse(text: &str) -> Result<Vec<Arc<Token>>, String> {
    let content = text.trim();
    let is_one_word = !content.is_empty() && !content.contains(char::is_whitespace);
    if is_one_word && !content.starts_with('#') {
        let token = Token::new(DEFAULT_NAME, Rights::Admin, content)?;
        return Ok(vec![Arc::new(token)]);
    }

    let mut tokens: Vec<Arc<Token>> = Vec::new();
    for (line, number) in text.lines().map(str::trim).zip(1..) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let (name, rights, secret) = split(line).ok_or_else(|| {
            format!("line {number}: give NAME RIGHTS TOKEN; the rights are read, write or admin")
        })?;
        let token = Token::new(name, rights, secret).map_err(|e| format!("line {number}: {e}"))?;
        if tokens.iter().any(|other| other.hash == token.hash) {
            let error = format!("line {number}: an earlier line has the same token; remove one");
            return Err(error);
        }
        tokens.push(Arc::new(token));
    }

    if tokens.is_empty() {
        return Err("the file has no token; write one into it".to_owned());
    }
    Ok(tokens)
}

/// Splits a line into name, rights and token, if it has this form.
fn split(line: &str) -> Option<(&str, Rights, &str)> {
    let words: Vec<&str> = line.split_whitespace().collect();
    match words[..] {
        [name, rights, token] => Some((name, Rights::parse(rights)?, token)),
        _ => None,
    }
}

/// The token of one connection. Its rights follow changes of the token file.
#[derive(Debug)]
pub struct Login {
    /// The valid tokens; `None` if clients need no token.
    tokens: Option<watch::Receiver<Vec<Arc<Token>>>>,
    token: Option<Arc<Token>>,
}

impl Login {
    /// Creates the state of a new connection.
    pub fn new(tokens: Option<&Tokens>) -> Self {
        Login {
            tokens: tokens.map(|tokens| tokens.current.subscribe()),
            token: None,
        }
    }

    /// Returns what the client may do; `None`: it has to authenticate first.
    pub fn rights(&self) -> Option<Rights> {
        match self.tokens {
            None => Some(Rights::Admin),
            Some(_) => self.token.as_ref().map(|token| token.rights),
        }
    }

    /// Returns the token with which the client has authenticated.
    pub fn token(&self) -> Option<&Arc<Token>> {
        self.token.as_ref()
    }

    /// Returns the name of the client's token.
    pub fn name(&self) -> &str {
        name_of(self.token.as_ref())
    }

    /// Logs the client in if the presented token is valid and has this name, and returns whether
    /// it did. After a failure, the login stays as it is.
    pub fn authenticate(&mut self, name: Option<&[u8]>, presented: &[u8]) -> bool {
        let has_name = |own: &str| {
            name.is_none_or(|name| name == own.as_bytes() || name == DEFAULT_NAME.as_bytes())
        };
        let Some(tokens) = &self.tokens else {
            return has_name(DEFAULT_NAME);
        };

        let token = find(&tokens.borrow(), presented);
        match token {
            Some(token) if has_name(&token.name) => {
                self.token = Some(token);
                true
            }
            _ => false,
        }
    }

    /// Forgets the client's token.
    pub fn log_out(&mut self) {
        self.token = None;
    }

    /// Returns whether the tokens have changed since the last [`update`](Self::update). Costs a
    /// comparison of two numbers.
    pub fn is_outdated(&self) -> bool {
        let tokens = self.tokens.as_ref();
        // The sender lives as long as the server.
        tokens.is_some_and(|tokens| tokens.has_changed().unwrap_or(true))
    }

    /// Looks the client's token up again, which may be gone or have other rights.
    pub fn update(&mut self) {
        let Some(tokens) = &mut self.tokens else {
            return;
        };
        let tokens = tokens.borrow_and_update();
        if let Some(own) = self.token.take() {
            self.token = tokens.iter().find(|token| token.hash == own.hash).cloned();
        }
    }
}

/// Returns the name of a client with this token.
pub fn name_of(token: Option<&Arc<Token>>) -> &str {
    token.map_or(DEFAULT_NAME, |token| &token.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Vec<(String, Rights)> {
        let tokens = parse(text).unwrap();
        let tokens = tokens
            .iter()
            .map(|token| (token.name.clone(), token.rights));
        tokens.collect()
    }

    #[test]
    fn file_with_single_token_gives_all_rights() {
        let hash = format!("sha256:{}", crate::hex::to_hex(&hash_of(b"blue")));
        for (text, token) in [("blue", "blue"), ("  blue \r\n\n", "blue"), (&hash, "blue")] {
            let found = find(&parse(text).unwrap(), token.as_bytes()).unwrap();
            assert_eq!((&found.name[..], found.rights), ("default", Rights::Admin));
        }
    }

    #[test]
    fn lines_give_names_and_rights() {
        let text = "# NAME RIGHTS TOKEN\n\nshop\twrite  new\r\nshop write old\nops admin x\n";
        let shop = ("shop".to_owned(), Rights::Write);
        let ops = ("ops".to_owned(), Rights::Admin);
        assert_eq!(parsed(text), [shop.clone(), shop, ops]);
        assert_eq!(
            parsed("prometheus read x"),
            [("prometheus".to_owned(), Rights::Read)]
        );
        assert!(find(&parse(text).unwrap(), b"shop write old").is_none());
    }

    #[test]
    fn errors_name_line_and_hide_tokens() {
        for (text, error) in [
            ("\n", "the file has no token"),
            ("#secret", "the file has no token"),
            // This incomplete line must not become a single token, which would have all rights and
            // be easy to guess.
            ("grafana read ", "line 1: give NAME RIGHTS TOKEN"),
            ("shop wirte secret", "line 1: give NAME RIGHTS TOKEN"),
            ("#shop write secret", "the file has no token"),
            ("# shop write secret\n#", "the file has no token"),
            ("a read x\nb secret", "line 2: give NAME RIGHTS TOKEN"),
            (
                "\na write secret\nb all secret",
                "line 3: give NAME RIGHTS TOKEN",
            ),
            ("a read sha256:secret", "line 1: `sha256:` must be followed"),
            ("sha256:secret", "`sha256:` must be followed"),
            (
                "a read secret\nb write secret",
                "line 2: an earlier line has the same token",
            ),
        ] {
            let found = parse(text).unwrap_err();
            assert!(found.starts_with(error), "{found}");
            assert!(!found.contains("secret"), "{found}");
        }
    }
}
