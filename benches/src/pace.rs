//! Measures host noise, which `bench fs` shows beside its results.
//!
//! On a virtual machine, other guests can make the same work take twice as long without any steal time being counted.
//! So each CPU periodically runs a small fixed probe, whose CPU time (the pace) shows whether two runs are comparable.

use std::hint::black_box;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::process::getppid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use rustix::time::{ClockId, clock_gettime};

use crate::stats::median;

/// The time between probes on one CPU; a probe takes about 0.5 % of it.
const INTERVAL: Duration = Duration::from_millis(25);
/// The most CPUs that are probed. Any others are assumed to behave alike.
const WATCHED_MAX: usize = 8;
/// The probe's mix of arithmetic and system calls, which slows down on a busy host as creating files does.
const ADDITIONS: u64 = 20_000;
const CALLS: usize = 60;
/// Probes that take more than this multiple of the median were interrupted and are discarded.
const INTERRUPTED: f64 = 3.0;

/// Probes the CPUs until it is ended or dropped.
#[derive(Debug)]
pub struct NoiseMonitor {
    over: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Vec<f64>>>,
    /// See [`cpu_times_us`].
    times_before: Vec<f64>,
}

/// The host's interference during a measurement.
#[derive(Clone, Copy, Debug)]
pub struct HostNoise {
    /// The mean CPU time of a probe; `None` if none ran.
    pub pace_us: Option<f64>,
    /// Which share of all processors' time the host has taken away ("steal" in proc(5)).
    pub taken: f64,
}

impl NoiseMonitor {
    /// Starts a probing thread per CPU, skipping those that cannot be spawned.
    #[must_use]
    pub fn start() -> NoiseMonitor {
        let over = Arc::new(AtomicBool::new(false));
        let allowed = sched_getaffinity(None).unwrap_or_else(|_| CpuSet::new());
        let processors = (0..CpuSet::MAX_CPU).filter(|&at| allowed.is_set(at)).take(WATCHED_MAX);
        let watch = |processor| {
            let over = over.clone();
            std::thread::Builder::new()
                .name("pace".into())
                .spawn(move || watch(processor, &over))
                .ok()
        };
        let threads = processors.filter_map(watch).collect();
        NoiseMonitor {
            over,
            threads,
            times_before: cpu_times_us(),
        }
    }

    /// Stops probing and returns the result.
    #[must_use]
    pub fn end(mut self) -> HostNoise {
        let passed: Vec<f64> = cpu_times_us()
            .iter()
            .zip(&self.times_before)
            .map(|(now, before)| now - before)
            .collect();
        // Field 7 is the steal time.
        let taken = passed.get(7).copied().unwrap_or(0.0) / passed.iter().sum::<f64>().max(1.0);
        self.over.store(true, Ordering::Relaxed);
        let threads = std::mem::take(&mut self.threads).into_iter();
        let pieces: Vec<f64> = threads.flat_map(|thread| thread.join().unwrap_or_default()).collect();
        let most = INTERRUPTED * median(pieces.iter().copied());
        let usual: Vec<f64> = pieces.into_iter().filter(|&piece| piece <= most).collect();
        let pace_us = (!usual.is_empty()).then(|| usual.iter().sum::<f64>() / usual.len() as f64);
        HostNoise { pace_us, taken }
    }
}

impl Drop for NoiseMonitor {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
    }
}

/// Probes one CPU until `over` is set, and returns the CPU time of each probe in microseconds.
fn watch(processor: usize, over: &AtomicBool) -> Vec<f64> {
    let mut own = CpuSet::new();
    own.set(processor);
    let mut pieces = Vec::new();
    // A processor that was taken away meanwhile has no pace.
    if sched_setaffinity(None, &own).is_err() {
        return pieces;
    }
    // Probe at least once, however short the run.
    loop {
        pieces.push(piece());
        if over.load(Ordering::Relaxed) {
            return pieces;
        }
        std::thread::sleep(INTERVAL);
    }
}

/// The times of all processors since boot: user, nice, system, idle, iowait, irq, softirq, steal.
fn cpu_times_us() -> Vec<f64> {
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let fields = stat.lines().next().unwrap_or_default().split_whitespace().skip(1);
    let each_us = 1e6 / rustix::param::clock_ticks_per_second() as f64;
    fields
        .take(8)
        .map(|field| field.parse().unwrap_or(0.0) * each_us)
        .collect()
}

/// Runs one probe and returns its CPU time in microseconds. It has system calls, and arithmetic that keeps a whole core
/// busy and so suffers most from another guest on that core.
fn piece() -> f64 {
    let begun = thread_cpu_us();
    let (mut a, mut b, mut c, mut d, mut e, mut f) = (1_u64, 2_u64, 3_u64, 4_u64, 5_u64, 6_u64);
    for number in 0..ADDITIONS {
        a = a.wrapping_add(number ^ b);
        b = b.wrapping_add(a >> 3);
        c ^= number * 3;
        d = d.wrapping_add(c);
        e = e.wrapping_mul(5).wrapping_add(number);
        f ^= e;
        // Keeps the compiler from folding the loop.
        black_box(number);
    }
    black_box(a ^ d ^ f);
    for _ in 0..CALLS {
        black_box(getppid());
    }
    thread_cpu_us() - begun
}

/// This process's CPU time so far, in microseconds.
#[must_use]
pub fn process_cpu_us() -> f64 {
    in_us(ClockId::ProcessCPUTime)
}

/// The calling thread's CPU so far, in microseconds.
#[must_use]
pub fn thread_cpu_us() -> f64 {
    in_us(ClockId::ThreadCPUTime)
}

fn in_us(clock: ClockId) -> f64 {
    let time = clock_gettime(clock);
    time.tv_sec as f64 * 1e6 + time.tv_nsec as f64 / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processors_are_watched_until_the_end() {
        for lasts in [0, 10] {
            let watch = NoiseMonitor::start();
            std::thread::sleep(lasts * INTERVAL);
            let noise = watch.end();
            assert!(
                noise.pace_us.is_some_and(|pace| (1.0..100_000.0).contains(&pace)),
                "{noise:?}"
            );
            assert!((0.0..=1.0).contains(&noise.taken), "{noise:?}");
        }
    }
}
