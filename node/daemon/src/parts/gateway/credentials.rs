//! Verifies client passwords and limits failed login attempts (B2).

use argon2::Argon2;
use argon2::password_hash::{PasswordHash, PasswordVerifier};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tidegate_api::lock;
use tidegate_gateway_net::gatekeeper::host_of;
use tokio::sync::{Notify, Semaphore};

/// Number of failed attempts per [`PERIOD`] that locks out a source (an IPv4 address or an IPv6 /64) and a
/// user, respectively, for the rest of that period.
const FAILURES_MAX: [u32; 2] = [10, 30];
const PERIOD: Duration = Duration::from_secs(60);
/// Maximum number of tracked sources and users. At the limit, the older half is evicted.
const REMEMBERED_MAX: usize = 65_536;
/// Maximum number of concurrent password checks. Each one uses a CPU and several MiB for tens of
/// milliseconds.
const CHECKED_AT_ONCE: usize = 2;
/// Maximum number of outstanding password checks. Further clients are asked to retry later.
const WAITING_MAX: usize = 512;

/// Maximum number of attempts per source or user that may wait for earlier attempts to finish. Further
/// clients are asked to retry.
const TRIES_WAITING_MAX: u32 = 64;
/// Retry delay given to a client that exceeds `TRIES_WAITING_MAX`.
const BACK_AFTER: Duration = Duration::from_secs(1);
/// Dummy hash for unknown users, so that their password check takes as long as a real one.
const NOBODY: &str =
    "$argon2id$v=19$m=19456,t=2,p=1$AAAAAAAAAAAAAAAAAAAAAA$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

/// A refused login, with the user name and reason for the log.
#[derive(Debug)]
pub(super) struct Refused {
    pub(super) user: String,
    pub(super) why: String,
}

impl Refused {
    pub(super) fn new(user: &str, why: &str) -> Refused {
        Refused { user: user.to_owned(), why: why.to_owned() }
    }
}

/// A key under which failed attempts are counted.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Suspect {
    Source(IpAddr),
    User(String),
}

impl Suspect {
    fn both(source: IpAddr, user: Option<&str>) -> impl Iterator<Item = Suspect> {
        let source = Suspect::Source(host_of(source));
        std::iter::once(source).chain(user.map(|user| Suspect::User(user.to_owned())))
    }

    fn most(&self) -> u32 {
        match self {
            Suspect::Source(_) => FAILURES_MAX[0],
            Suspect::User(_) => FAILURES_MAX[1],
        }
    }
}

/// Attempt counters for all sources and users.
#[derive(Default)]
struct Suspects {
    /// The number of recent failures, and the start of their counting period.
    wrong: BTreeMap<Suspect, (u32, Instant)>,
    /// The number of attempts in progress, and the number waiting for those to finish.
    trying: BTreeMap<Suspect, [u32; 2]>,
}

/// Limits failed login attempts. An attempt counts from the moment it begins, because concurrent attempts
/// could otherwise exceed the limit.
#[derive(Default)]
pub(super) struct Failures {
    suspects: Mutex<Suspects>,
    one_ended: Notify,
}

/// Whether a login attempt may begin.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Turn {
    Now,
    /// The attempt must wait, because the attempts in progress would reach the limit if they failed.
    Later,
    Refused(Duration),
}

impl Failures {
    /// Begins a login attempt, waiting for earlier attempts if they could reach the limit.
    ///
    /// # Errors
    /// Returns the time that the client must wait, after too many failures or if too many attempts are
    /// waiting.
    pub(super) async fn begin(self: &Arc<Self>, source: IpAddr, user: Option<&str>) -> Result<Try, Duration> {
        let suspects: Vec<Suspect> = Suspect::both(source, user).collect();
        let mut waits = None;
        loop {
            let ended = self.one_ended.notified();
            tokio::pin!(ended);
            ended.as_mut().enable();
            match self.turn(&suspects, Instant::now()) {
                Turn::Now => {
                    let suspects = suspects.clone();
                    return Ok(Try { failures: self.clone(), suspects, is_wrong: true });
                }
                Turn::Refused(wait) => return Err(wait),
                Turn::Later => {}
            }
            if waits.is_none() {
                waits = Some(Waiting::begin(self, &suspects).ok_or(BACK_AFTER)?);
            }
            ended.await;
        }
    }

    fn turn(&self, suspects: &[Suspect], now: Instant) -> Turn {
        let mut all = lock(&self.suspects);
        let Suspects { wrong, trying } = &mut *all;
        let (mut turn, mut wait) = (Turn::Now, Duration::ZERO);
        for suspect in suspects {
            let (count, since) = wrong.get(suspect).copied().unwrap_or((0, now));
            let left = (since + PERIOD).saturating_duration_since(now);
            let count = if left.is_zero() { 0 } else { count };
            if count >= suspect.most() {
                wait = wait.max(left);
            } else if count + trying.get(suspect).map_or(0, |it| it[0]) >= suspect.most() {
                turn = Turn::Later;
            }
        }
        if !wait.is_zero() {
            return Turn::Refused(wait);
        }
        if turn == Turn::Now {
            suspects.iter().for_each(|suspect| trying.entry(suspect.clone()).or_default()[0] += 1);
        }
        turn
    }

    /// Decrements the count of attempts in progress (`which` = 0) or waiting (`which` = 1).
    fn end(&self, suspects: &[Suspect], which: usize) {
        let trying = &mut lock(&self.suspects).trying;
        for suspect in suspects {
            if let Some(count) = trying.get_mut(suspect) {
                count[which] = count[which].saturating_sub(1);
                if *count == [0, 0] {
                    trying.remove(suspect);
                }
            }
        }
    }

    /// Records a failed attempt.
    fn note(&self, suspects: &[Suspect], now: Instant) {
        let failures = &mut lock(&self.suspects).wrong;
        if failures.len() >= REMEMBERED_MAX {
            let mut times: Vec<Instant> = failures.values().map(|(_, since)| *since).collect();
            let middle = *times.select_nth_unstable(REMEMBERED_MAX / 2).1;
            failures.retain(|_, (_, since)| *since > middle);
        }
        for suspect in suspects {
            let entry = failures.entry(suspect.clone()).or_insert((0, now));
            if now.duration_since(entry.1) >= PERIOD {
                *entry = (0, now);
            }
            entry.0 += 1;
        }
    }
}

/// A guard that counts an attempt as waiting until it is dropped.
struct Waiting<'a>(&'a Failures, &'a [Suspect]);

impl<'a> Waiting<'a> {
    fn begin(failures: &'a Failures, suspects: &'a [Suspect]) -> Option<Waiting<'a>> {
        let trying = &mut lock(&failures.suspects).trying;
        let is_full = |suspect: &Suspect| trying.get(suspect).is_some_and(|it| it[1] >= TRIES_WAITING_MAX);
        if suspects.iter().any(is_full) {
            return None;
        }
        suspects.iter().for_each(|suspect| trying.entry(suspect.clone()).or_default()[1] += 1);
        Some(Waiting(failures, suspects))
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.end(self.1, 1);
    }
}

/// A login attempt in progress. It counts as a failure when dropped, unless `forgive` is called.
pub(super) struct Try {
    failures: Arc<Failures>,
    suspects: Vec<Suspect>,
    is_wrong: bool,
}

impl Try {
    /// Ends the attempt without counting a failure, because the credentials were correct or could not be
    /// checked.
    pub(super) fn forgive(mut self) {
        self.is_wrong = false;
    }
}

impl Drop for Try {
    fn drop(&mut self) {
        if self.is_wrong {
            self.failures.note(&self.suspects, Instant::now());
        }
        self.failures.end(&self.suspects, 0);
        self.failures.one_ended.notify_waiters();
    }
}

/// Verifies passwords with limited concurrency.
pub(super) struct Passwords {
    places: Arc<Semaphore>,
    waiting: Arc<Semaphore>,
}

impl Default for Passwords {
    fn default() -> Self {
        let places = |count| Arc::new(Semaphore::new(count));
        Passwords { places: places(CHECKED_AT_ONCE), waiting: places(WAITING_MAX) }
    }
}

impl Passwords {
    /// Returns whether the password matches the hash, or `None` if too many checks are outstanding. For an
    /// unknown user, pass no hash, and the check takes equally long.
    pub(super) async fn check(&self, password: String, hash: Option<Arc<str>>) -> Option<bool> {
        let hash = hash.unwrap_or_else(|| NOBODY.into());
        let _waits = self.waiting.clone().try_acquire_owned().ok()?;
        let place = self.places.clone().acquire_owned().await.ok()?;
        let check = move || {
            let is_right = PasswordHash::new(&hash)
                .is_ok_and(|hash| Argon2::default().verify_password(password.as_bytes(), &hash).is_ok());
            drop(place);
            is_right
        };
        tokio::task::spawn_blocking(check).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn who(source: &str, user: &str) -> Vec<Suspect> {
        Suspect::both(source.parse().unwrap(), Some(user)).collect()
    }

    #[test]
    fn whoever_is_wrong_too_often_waits() {
        // Fails if a source or user has unlimited attempts, or if one source locks out all others.
        let (failures, now) = (Failures::default(), Instant::now());
        (0..10).for_each(|n| failures.note(&who("2001:db8::1", &n.to_string()), now));
        let waits =
            |source: &str, user: &str, at| matches!(failures.turn(&who(source, user), at), Turn::Refused(_));
        assert!(waits("2001:db8::2", "ann", now) && !waits("2001:db8:0:1::2", "ann", now));
        assert!(!waits("2001:db8::2", "ann", now + PERIOD));
        (0..30).for_each(|n| failures.note(&who(&format!("10.0.0.{n}"), "ann"), now));
        assert!(waits("10.0.1.1", "ann", now) && !waits("10.0.1.1", "bob", now));
    }

    #[test]
    fn the_oldest_failures_are_forgotten_first() {
        // Fails if eviction clears the whole table, which would let an attacker reset the limit by flooding
        // it with names.
        let (failures, begin) = (Failures::default(), Instant::now());
        let [later, last] = [1, 2].map(|s| begin + Duration::from_secs(s));
        (0..REMEMBERED_MAX - 40).for_each(|n| failures.note(&who("10.0.0.1", &n.to_string()), begin));
        (0..30).for_each(|_| failures.note(&who("10.0.0.1", "ann"), later));
        (0..100).for_each(|n| failures.note(&who("10.0.0.1", &format!("last {n}")), last));
        assert!(matches!(failures.turn(&who("10.0.0.2", "ann"), last), Turn::Refused(_)));
        assert!(lock(&failures.suspects).wrong.len() < REMEMBERED_MAX / 2);
    }

    #[tokio::test]
    async fn tries_at_the_same_time_are_counted_before_they_are_checked() {
        // Counting attempts only afterwards would allow fifty concurrent guesses instead of ten. Refusing
        // instead of waiting would block simultaneous logins from an office behind one address.
        let (failures, source) = (Arc::<Failures>::default(), "10.0.0.1".parse().unwrap());
        let begin = |user: &'static str| {
            let failures = failures.clone();
            async move { failures.begin(source, Some(user)).await }
        };
        let mut under_way = Vec::new();
        for _ in 0..10 {
            under_way.push(begin("ann").await.ok().unwrap());
        }
        let next = tokio::spawn(begin("bob"));
        tokio::task::yield_now().await;
        assert!(!next.is_finished(), "it depends on those before it");
        under_way.pop().unwrap().forgive();
        next.await.unwrap().ok().unwrap().forgive();
        drop(under_way.split_off(1));
        let last = begin("bob").await.ok().unwrap();
        drop((last, under_way));
        assert!(begin("bob").await.is_err());
        assert!(failures.begin("10.0.0.2".parse().unwrap(), Some("bob")).await.is_ok());
    }

    #[tokio::test]
    async fn a_password_fits_its_hash_alone() {
        use argon2::password_hash::{PasswordHasher, SaltString};
        let salt = SaltString::encode_b64(&[7; 16]).unwrap();
        let hash: Arc<str> = Argon2::default().hash_password(b"right", &salt).unwrap().to_string().into();
        let passwords = Passwords::default();
        assert_eq!(passwords.check("right".into(), Some(hash.clone())).await, Some(true));
        assert_eq!(passwords.check("wrong".into(), Some(hash)).await, Some(false));
        assert_eq!(passwords.check("right".into(), Some("no hash".into())).await, Some(false));
        assert!(PasswordHash::new(NOBODY).is_ok());
        assert_eq!(passwords.check("".into(), None).await, Some(false));
    }
}
