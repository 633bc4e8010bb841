//! Connects to a host with several addresses, some of which may be dead ("Happy Eyeballs", RFC 8305).

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpStream, ToSocketAddrs, lookup_host};
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The head start of each address over the next (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(200);

/// Like [`TcpStream::connect`], but an address that drops packets does not block the others. The caller sets the
/// timeout. It is for the gateway and `loadgen`, and not part of the library's interface.
#[doc(hidden)]
pub async fn connect_tcp(host: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let mut addresses = alternate_families(lookup_host(host).await?);
    let mut attempts = JoinSet::new();
    let mut last_error = io::Error::new(ErrorKind::NotFound, "the host has no address");
    loop {
        if let Some(address) = addresses.next() {
            attempts.spawn(TcpStream::connect(address));
        }
        let ended = tokio::select! {
            biased;
            ended = attempts.join_next() => ended,
            () = sleep(ATTEMPT_DELAY), if addresses.len() > 0 => continue,
        };
        match ended.transpose()? {
            Some(Ok(stream)) => return Ok(stream),
            Some(Err(error)) => last_error = error,
            None => return Err(last_error),
        }
    }
}

/// Interleaves IPv6 and IPv4, because a whole family is often unreachable (RFC 8305, section 4).
fn alternate_families(
    addresses: impl Iterator<Item = SocketAddr>,
) -> std::vec::IntoIter<SocketAddr> {
    let mut counts = [0; 2];
    let mut ranked = Vec::from_iter(addresses.map(|address| {
        let count = &mut counts[usize::from(address.is_ipv6())];
        *count += 1;
        (*count, address)
    }));
    ranked.sort_by_key(|it| it.0);
    Vec::from_iter(ranked.into_iter().map(|it| it.1)).into_iter()
}

#[cfg(test)]
mod tests {
    use ticketing_harness::{TIMEOUT, raw};

    use super::*;

    #[tokio::test]
    async fn dead_and_refusing_addresses_do_not_hide_a_live_one() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let live = listener.local_addr().unwrap();
        let [dead, refusing] = [2, 3].map(|it| SocketAddr::from(([127, 0, 0, it], live.port())));
        let _hole = raw::black_hole(dead);
        let all = [dead, refusing, dead, live];
        let stream = tokio::time::timeout(TIMEOUT, connect_tcp(&all[..])).await;
        assert_eq!(stream.unwrap().unwrap().peer_addr().unwrap(), live);
        let error = connect_tcp(&[refusing; 2][..]).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    }

    #[test]
    fn the_other_family_is_tried_second() {
        let addresses =
            ["[::1]:1", "[::1]:2", "[::1]:3", "127.0.0.1:4"].map(|it| it.parse().unwrap());
        assert!(
            alternate_families(addresses.into_iter())
                .map(|it| it.port())
                .eq([1, 4, 2, 3])
        );
    }
}
