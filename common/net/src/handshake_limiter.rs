//! Per-host admission of handshakes, so that no single host can use up the endpoint's allowance.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

/// Number of tracked hosts at which the idle ones are forgotten.
const HOSTS_MAX: usize = 8192;

/// Handshakes under way, and how fast they were begun, by host.
#[derive(Debug)]
pub struct HandshakeLimiter {
    hosts: Mutex<HashMap<IpAddr, Host>>,
    /// The most handshakes under way, of all hosts together.
    busy_max: usize,
    /// The most handshakes that one host may begin per second.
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
    /// A limiter for these totals. One host may use half of the slots that others leave free, and a quarter of the
    /// rate.
    pub fn new(busy_max: usize, per_s_max: u32) -> Arc<HandshakeLimiter> {
        Arc::new(HandshakeLimiter {
            hosts: Mutex::default(),
            busy_max,
            per_s_max: f64::from(per_s_max) / 4.0,
        })
    }

    /// Admits a handshake; `None` if its host exceeds its concurrency or rate limit.
    pub fn admit(self: &Arc<Self>, address: SocketAddr) -> Option<HandshakePermit> {
        let host = host(address.ip());
        let mut hosts = self.hosts.lock();
        if hosts.len() >= HOSTS_MAX {
            hosts.retain(|_, host| host.busy > 0 || host.rate.is_half_used());
        }
        let all: usize = hosts.values().map(|host| host.busy).sum();
        let known = hosts.entry(host).or_insert_with(|| Host {
            busy: 0,
            rate: TokenBucket::new(self.per_s_max),
        });
        let left = self.busy_max.saturating_sub(all - known.busy);
        if known.busy >= left.div_ceil(2) || !known.rate.take() {
            return None;
        }
        known.busy += 1;
        Some(HandshakePermit {
            limiter: self.clone(),
            host,
        })
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        if let Some(host) = self.limiter.hosts.lock().get_mut(&self.host) {
            host.busy -= 1;
        }
    }
}

/// The key by which a host is limited. For IPv6 that is the /56 prefix: one host may own a household's whole range.
fn host(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 72 << 72).into(),
        address => address,
    }
}

/// A token bucket with two seconds of burst. It starts full, because all peers reconnect at once after a restart.
#[derive(Debug)]
pub struct TokenBucket {
    per_s: f64,
    tokens: f64,
    at: Instant,
}

impl TokenBucket {
    /// A full bucket that gains `per_s` tokens a second.
    pub fn new(per_s: f64) -> Self {
        TokenBucket {
            per_s,
            tokens: 2.0 * per_s,
            at: Instant::now(),
        }
    }

    /// True if less than half of the tokens are left.
    pub fn is_half_used(&mut self) -> bool {
        self.fill();
        self.tokens < self.per_s
    }

    /// Takes a token; false if there is none.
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
        assert_eq!(turns("192.0.2.1:2").len(), 0, "another port is not another host");
        let second = turns("192.0.2.2:1");
        assert_eq!(second.len(), 2, "half of the remaining turns");
        let network = turns("[2001:db8::1]:1");
        assert_eq!(network.len(), 1);
        assert_eq!(turns("[2001:db8:0:1::2]:1").len(), 0);
        assert_eq!(turns("[2001:db8:0:100::2]:1").len(), 1);
        drop(first);
        assert_eq!(turns("192.0.2.1:3").len(), 3);
    }

    #[test]
    fn one_host_cannot_take_the_whole_rate() {
        let started = Instant::now();
        let limiter = HandshakeLimiter::new(100, 20);
        let begun = (0..100)
            .filter(|_| limiter.admit("192.0.2.1:1".parse().unwrap()).is_some())
            .count();
        let earned = (5.0 * started.elapsed().as_secs_f64()) as usize;
        assert!(
            (10..=10 + earned).contains(&begun),
            "{begun}: two seconds' worth of a quarter"
        );
        assert!(limiter.admit("192.0.2.2:1".parse().unwrap()).is_some());
    }
}
