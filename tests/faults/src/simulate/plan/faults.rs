//! What goes wrong in a schedule.

use super::{MS, SECOND};
use crate::chance::Chance;

/// What goes wrong. All durations are in us.
#[derive(Clone, Debug)]
pub enum Fault {
    /// Bytes of a process take up to `by` longer.
    Slow { process: u32, lasts: u64, by: u64 },
    /// The connections of a process are reset. The server hears of it later.
    Cut { process: u32, server_hears_after: u64 },
    /// The server closes the connections of a process, and what the client still sends is lost.
    HalfClose { process: u32 },
    /// Nothing arrives over the connections of a process, one way or both. New connections work.
    Stall { process: u32, up: bool, down: bool, lasts: u64 },
    /// Nothing passes between a process and the server.
    Partition { process: u32, lasts: u64 },
    /// The server stands still.
    ServerStops { lasts: u64 },
    /// The server is started anew, and is down for a while.
    Restart { down: u64, keeps_data: bool },
    /// The server forgets its scripts.
    ScriptFlush,
    /// The server's memory is full.
    OutOfMemory { lasts: u64 },
    /// The server refuses writes, as a replica does.
    ReadOnly { lasts: u64 },
    /// The server's clock is stepped.
    ClockStep { by: i64 },
    /// A process stands still.
    ProcessStops { process: u32, lasts: u64 },
    /// One runtime of a process stands still.
    LaneStops { process: u32, lasts: u64 },
    /// All processes are on one host, which is suspended. Their clocks stand still, the server's does not.
    Suspend { lasts: u64 },
    /// The server's clock runs faster than those of the hosts, by so many parts of a million, or slower.
    ClockRate { ppm: i64 },
    /// A process is gone: its connections are closed, unless its host is gone, too.
    Kill { process: u32, with_host: bool },
    /// The code that makes the next connection of a process panics.
    Panic { process: u32 },
    /// The manager of a process is shut down.
    ShutDown { process: u32 },
}

/// The part of a ttl by which distlock allows clocks to differ, in parts of a million: exclusion has to hold.
const DRIFT_PPM: i64 = 10_000;

/// How many numbers [`Fault::of_kind`] takes.
const KINDS: u64 = 47;

/// What the faults of a schedule have in common.
///
/// Among all kinds of faults, two that have to meet rarely do. So most schedules have a few kinds, and some
/// have all faults at almost the same time.
pub(super) struct Mix {
    kinds: Vec<u64>,
    /// The shortest and the longest that a fault lasts, in ms.
    lasts: (u64, u64),
    /// The latest time at which one begins, in ms.
    until: u64,
    most: u64,
}

impl Mix {
    /// Draws a mix for calls with this ttl, in ms.
    pub(super) fn draw(chance: &mut Chance, ttl: u64) -> Self {
        let kinds = match chance.below(4) {
            0 => (0..KINDS).collect(),
            _ => (0..chance.between(1, 4)).map(|_| chance.below(KINDS)).collect(),
        };
        // The last ones end just before a lease does, or just after it.
        let almost = (ttl * 2 / 3, ttl * 5 / 4);
        let lasts = chance.pick(&[(5, 200), (200, 2500), (2500, 6000), (5, 6000), (4000, 16_000), almost]);
        Self { kinds, lasts, until: chance.pick(&[50, 300, 1000, 8000]), most: chance.pick(&[5, 5, 12]) }
    }

    /// Draws the faults, each with the time of its beginning in us.
    pub(super) fn faults(&self, chance: &mut Chance, processes: u32) -> Vec<(u64, Fault)> {
        let number = chance.between(3, self.most);
        let mut fault = || {
            let at = chance.between(0, self.until) * MS;
            let (kind, lasts) = (chance.pick(&self.kinds), chance.between(self.lasts.0, self.lasts.1) * MS);
            (at, Fault::of_kind(kind, lasts, chance, processes))
        };
        (0..number).map(|_| fault()).collect()
    }
}

fn one_of(chance: &mut Chance, processes: u32) -> u32 {
    u32::try_from(chance.between(1, processes.into())).expect("few processes")
}

impl Fault {
    /// Draws a fault of this kind for one of so many processes. A kind with more numbers is more frequent.
    fn of_kind(kind: u64, lasts: u64, chance: &mut Chance, processes: u32) -> Self {
        let process = one_of(chance, processes);
        match kind {
            0..=2 => Self::Slow { process, lasts, by: chance.pick(&[20, 200, 900, 1500]) * MS },
            3..=7 => Self::Cut { process, server_hears_after: chance.pick(&[0, 0, 50, 3000]) * MS },
            8..=9 => Self::HalfClose { process },
            10..=13 => {
                let way = chance.below(3);
                Self::Stall { process, up: way != 1, down: way != 0, lasts }
            }
            14..=16 => Self::Partition { process, lasts },
            17..=19 => Self::ServerStops { lasts },
            20..=21 => Self::Restart { down: chance.pick(&[0, 100, 1500, 5000]) * MS, keeps_data: true },
            22 => Self::Restart { down: chance.pick(&[0, 100, 1500]) * MS, keeps_data: false },
            23..=25 => Self::ScriptFlush,
            // Calls ask all the time meanwhile.
            26..=28 => Self::OutOfMemory { lasts: lasts.min(2 * SECOND) },
            29..=30 => Self::ReadOnly { lasts: lasts.min(2 * SECOND) },
            31 => {
                let by = i64::try_from(lasts).unwrap_or(i64::MAX);
                Self::ClockStep { by: if chance.one_in(2) { by } else { -by } }
            }
            32..=35 => Self::ProcessStops { process, lasts },
            36..=37 => Self::LaneStops { process, lasts },
            // distlock takes less than 100 ms for the time between two readings of a clock.
            38 => Self::Suspend { lasts: lasts * 2 + 200 * MS },
            39..=40 => Self::Kill { process, with_host: chance.one_in(2) },
            41..=42 => Self::ClockRate { ppm: chance.pick(&[-DRIFT_PPM, DRIFT_PPM / 10, DRIFT_PPM]) },
            43..=44 => Self::Panic { process },
            _ => Self::ShutDown { process },
        }
    }

    /// Draws a fault that delays no release.
    pub(super) fn draw_mild(chance: &mut Chance) -> Self {
        match chance.below(2) {
            0 => Self::ScriptFlush,
            _ => Self::OutOfMemory { lasts: chance.between(50, 2500) * MS },
        }
    }

    /// Draws a fault in which commands fail, and none arrives late.
    pub(super) fn draw_prompt(chance: &mut Chance, processes: u32) -> Self {
        let process = one_of(chance, processes);
        match chance.below(6) {
            0..=1 => Self::Cut { process, server_hears_after: chance.pick(&[0, 50]) * MS },
            2 => Self::HalfClose { process },
            3 => Self::ReadOnly { lasts: chance.between(50, 2000) * MS },
            _ => Self::Restart { down: chance.pick(&[100, 700, 1500]) * MS, keeps_data: true },
        }
    }

    /// Draws a time for which the server stands still, for longer than a waiter has to claim its lease.
    pub(super) fn draw_stop(chance: &mut Chance) -> Self {
        Self::ServerStops { lasts: chance.between(1800, 3000) * MS }
    }

    /// Whether it delays a process no more than the others, and loses nothing.
    pub(super) fn keeps_leases(&self) -> bool {
        match self {
            Self::Slow { by, .. } => *by <= 200 * MS,
            Self::ServerStops { .. }
            | Self::ScriptFlush
            | Self::OutOfMemory { .. }
            | Self::Kill { .. }
            | Self::ClockRate { .. } => true,
            _ => false,
        }
    }

    /// Whether it delays no release.
    pub(super) fn is_mild(&self) -> bool {
        matches!(self, Self::ScriptFlush | Self::OutOfMemory { .. })
    }

    /// Whether commands fail at most, and none arrives late.
    pub(super) fn is_prompt(&self) -> bool {
        match self {
            Self::Cut { server_hears_after, .. } => *server_hears_after <= 50 * MS,
            Self::HalfClose { .. } | Self::ReadOnly { .. } | Self::Restart { keeps_data: true, .. } => true,
            _ => false,
        }
    }

    /// For how long it goes on, in us.
    pub(super) fn lasts(&self) -> u64 {
        match *self {
            Self::Slow { lasts, .. }
            | Self::Stall { lasts, .. }
            | Self::Partition { lasts, .. }
            | Self::ServerStops { lasts }
            | Self::OutOfMemory { lasts }
            | Self::ReadOnly { lasts }
            | Self::ProcessStops { lasts, .. }
            | Self::LaneStops { lasts, .. } => lasts,
            Self::Restart { down, .. } => down,
            Self::Cut { server_hears_after, .. } => server_hears_after,
            Self::HalfClose { .. }
            | Self::ScriptFlush
            | Self::ClockStep { .. }
            | Self::Suspend { .. }
            | Self::ClockRate { .. }
            | Self::Kill { .. }
            | Self::Panic { .. }
            | Self::ShutDown { .. } => 0,
        }
    }

    /// By how many parts of a million it makes the server's clock run faster.
    pub(super) fn speeds_up(&self) -> u64 {
        if let Self::ClockRate { ppm } = self { u64::try_from(*ppm).unwrap_or(0) } else { 0 }
    }

    /// By how much it sets the server's clock back, in us.
    pub(super) fn sets_back(&self) -> u64 {
        if let Self::ClockStep { by } = self { u64::try_from(-by).unwrap_or(0) } else { 0 }
    }

    /// By how much it may delay a command that arrives all the same, in us.
    pub(super) fn delays(&self) -> u64 {
        match *self {
            // Meanwhile no connection can be made: that takes two ways, and is given up after 1 s.
            Self::Slow { lasts, by, .. } if by > SECOND / 2 => lasts,
            Self::Slow { by, .. } => by,
            Self::Stall { lasts, .. }
            | Self::Partition { lasts, .. }
            | Self::ServerStops { lasts }
            | Self::ProcessStops { lasts, .. }
            | Self::LaneStops { lasts, .. }
            // A lease ends sooner.
            | Self::Suspend { lasts } => lasts,
            _ => 0,
        }
    }
}

/// Seconds as us.
#[must_use]
pub fn seconds(seconds: u64) -> u64 {
    seconds * SECOND
}
