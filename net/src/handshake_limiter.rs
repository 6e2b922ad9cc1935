//! Who may begin a handshake: everybody, but no single host all of them.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

/// Hosts that are remembered; those that are through are forgotten at the bound.
const HOSTS_MAX: usize = 8192;

/// Handshakes under way, and how fast they were begun, by host.
#[derive(Debug)]
pub struct HandshakeLimiter {
    hosts: Mutex<HashMap<IpAddr, Host>>,
    busy_max: usize,
    per_s_max: f64,
}

#[derive(Debug)]
struct Host {
    busy: usize,
    rate: TokenBucket,
}

/// A handshake under way.
#[derive(Debug)]
pub struct HandshakePermit {
    limiter: Arc<HandshakeLimiter>,
    host: IpAddr,
}

impl HandshakeLimiter {
    /// Of what others leave of all that is allowed together, one host may take half; of the rate a quarter.
    pub fn new(busy_max: usize, per_s_max: u32) -> Arc<HandshakeLimiter> {
        Arc::new(HandshakeLimiter { hosts: Mutex::default(), busy_max, per_s_max: f64::from(per_s_max) / 4.0 })
    }

    /// `None`: there are too many from that host at once, or they come too fast.
    pub fn admit(self: &Arc<Self>, address: SocketAddr) -> Option<HandshakePermit> {
        let host = host(address.ip());
        let mut hosts = self.hosts.lock();
        if hosts.len() >= HOSTS_MAX {
            hosts.retain(|_, host| host.busy > 0 || host.rate.is_half_used());
        }
        let all: usize = hosts.values().map(|host| host.busy).sum();
        let known = hosts.entry(host).or_insert_with(|| Host { busy: 0, rate: TokenBucket::new(self.per_s_max) });
        let left = self.busy_max.saturating_sub(all - known.busy);
        if known.busy >= left.div_ceil(2) || !known.rate.take() {
            return None;
        }
        known.busy += 1;
        Some(HandshakePermit { limiter: self.clone(), host })
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        if let Some(host) = self.limiter.hosts.lock().get_mut(&self.host) {
            host.busy -= 1;
        }
    }
}

/// Of IPv6 a host has a whole network, and may have as many as a household is given.
fn host(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 72 << 72).into(),
        address => address,
    }
}

/// A bucket that holds two seconds' worth, and is full at first: after a restart everybody returns at once.
#[derive(Debug)]
pub struct TokenBucket {
    per_s: f64,
    tokens: f64,
    at: Instant,
}

impl TokenBucket {
    /// So many in a second.
    pub fn new(per_s: f64) -> Self {
        TokenBucket { per_s, tokens: 2.0 * per_s, at: Instant::now() }
    }

    /// True if less than half is left.
    pub fn is_half_used(&mut self) -> bool {
        self.fill();
        self.tokens < self.per_s
    }

    /// Takes one, if there is one.
    pub fn take(&mut self) -> bool {
        self.fill();
        let has_one = self.tokens >= 1.0;
        self.tokens -= if has_one { 1.0 } else { 0.0 };
        has_one
    }

    fn fill(&mut self) {
        let now = Instant::now();
        let fresh = now.duration_since(self.at).as_secs_f64() * self.per_s;
        self.tokens = (self.tokens + fresh).min(2.0 * self.per_s);
        self.at = now;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn one_host_cannot_take_all_handshakes() {
        let limiter = HandshakeLimiter::new(8, 1000);
        let turns = |address: &str| {
            let address: SocketAddr = address.parse().unwrap();
            let taken: Vec<HandshakePermit> = std::iter::from_fn(|| limiter.admit(address)).take(20).collect();
            taken
        };
        let first = turns("192.0.2.1:1");
        assert_eq!(first.len(), 4);
        assert_eq!(turns("192.0.2.1:2").len(), 0, "another port is no other host");
        let second = turns("192.0.2.2:1");
        assert_eq!(second.len(), 2, "half of what is left");
        let network = turns("[2001:db8::1]:1");
        assert_eq!(network.len(), 1);
        assert_eq!(turns("[2001:db8:0:1::2]:1").len(), 0);
        assert_eq!(turns("[2001:db8:0:100::2]:1").len(), 1);
        drop(first);
        assert_eq!(turns("192.0.2.1:3").len(), 3);
    }

    #[test]
    fn one_host_cannot_take_the_whole_rate() {
        let limiter = HandshakeLimiter::new(100, 20);
        let begun = (0..100).filter(|_| limiter.admit("192.0.2.1:1".parse().unwrap()).is_some()).count();
        assert!((10..15).contains(&begun), "{begun}: two seconds' worth of a quarter");
        assert!(limiter.admit("192.0.2.2:1".parse().unwrap()).is_some());
    }
}
