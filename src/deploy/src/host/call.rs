//! A request: a function of `host.sh`, with its arguments and any upload.

use std::fmt::Display;
use std::time::Duration;

use crate::layout::sha256;

/// The limit for a function that copies no large file and waits for no service.
pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// For a binary or a log segment, of about 64 MiB.
pub(crate) const COPY_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) struct Call<'a> {
    function: &'static str,
    args: Vec<String>,
    upload: &'a [u8],
    pub(super) timeout: Duration,
}

impl<'a> Call<'a> {
    pub fn new(function: &'static str) -> Self {
        Self {
            function,
            args: Vec::new(),
            upload: &[],
            timeout: DEFAULT_TIMEOUT,
        }
    }

    pub fn arg(mut self, arg: impl Display) -> Self {
        self.args.push(arg.to_string());
        self
    }

    pub fn args(mut self, args: impl IntoIterator<Item = impl Display>) -> Self {
        self.args
            .extend(args.into_iter().map(|arg| arg.to_string()));
        self
    }

    /// Sends `bytes` after the request, and adds their size and their checksum as arguments.
    pub fn upload(mut self, bytes: &'a [u8]) -> Self {
        self.upload = bytes;
        self.timeout = COPY_TIMEOUT;
        self.arg(bytes.len()).arg(sha256(bytes))
    }

    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// The bytes that `read_request` reads. With an `owner`, the function runs only while that has the lock in
    /// `lock_dir`.
    pub(super) fn request(&self, lock_dir: &str, owner: Option<&str>) -> Vec<u8> {
        let count = self.args.len().to_string();
        let header = [self.function, lock_dir, owner.unwrap_or_default(), &count];
        let mut request = Vec::new();
        for word in header
            .into_iter()
            .chain(self.args.iter().map(String::as_str))
        {
            // A zero byte would end the word early.
            request.extend(word.replace('\0', "?").bytes());
            request.push(0);
        }
        request.extend_from_slice(self.upload);
        request
    }
}
