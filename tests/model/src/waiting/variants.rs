//! The rules of the protocol, and what happens without them.

/// A rule of the protocol, for variants without it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Rule {
    /// A lease counts from a question, and not from the grant.
    DatedFromQuestion,
    /// A hand-over counts from the latest question that was answered, and not from one that is under way.
    DatedFromAnswered,
    /// An answer is not read before a message that the server has written earlier.
    NothingOvertakesMessage,
    /// A hand-over counts only if it comes over the channel of the waiter's latest question.
    ChecksChannel,
    /// A waiter that was in the queue renews what it is granted when it polls: that may be an old hand-over.
    RenewsAfterFallback,
    /// Its process goes on knowing it, and so does not release its lock when a late message comes.
    KnownAfterFallback,
    /// An owner that has lost a question renews a grant, which may be that question's.
    RenewsInDoubt,
    FreshTokenForEachWait,
    /// A question of the owner that has the lock extends its lease.
    QuestionExtends,
    AsksAgain,
    /// After a grant that came too late, the fencing token of the next answer counts.
    LatestFencingToken,
    /// A fenced grant is not used if its renewal is confirmed a ttl or more after the grant's date.
    FencedRenewalIsTimely,
    /// A fenced poll that finds its own value extends the lease.
    FencedPollExtends,
    /// A grant to an owner that has gone is followed by a release.
    ReleasesGrantToNobody,
    /// So is the answer that such an owner has to wait.
    ReleasesWaitOfNobody,
    ReleasesWhoGivesUp,
    ReleasesUntilAnswered,
    ReleasesInDoubt,
    /// A waiter is also in doubt if the release that names it is not answered.
    NamedIsInDoubt,
    /// A repeated release keeps the lock if the first one did.
    RepeatKeeps,
    /// A release that keeps the lock sets it to an owner that nobody has.
    FreshKeeper,
    /// A question takes the place of the one before it in the queue.
    QuestionNamesEntry,
    /// The end of a wait removes the owner's entries, even if it is sent again after a failure.
    RepeatNamesEntries,
    /// So does the end of a lease, before the lock is handed over.
    HolderNamesItsEntries,
    /// A waiter that does not hear, or does not ask, is passed over.
    DeadArePassedOver,
    /// A release names no waiter that has asked before.
    NamesOnlyWhoHasNotAsked,
}

/// What the callers do besides asking and releasing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Scene {
    Plain,
    /// A caller may try `SET NX` first.
    Take,
    /// The first caller's releases keep the lock for a while.
    Keeps,
    /// The first two callers are in one process, whose releases may name the other.
    OneProcess,
    /// The last caller uses another library, which knows nothing of the queue.
    OtherLibrary,
    /// Grants have fencing tokens.
    Tokens,
}

/// What may still happen to the first process, and how many renewals are sent.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Faults {
    /// Its first connection breaks.
    pub(super) breaks: u8,
    /// The server lacks the script, and a command is sent again, behind what follows it.
    pub(super) resends: u8,
    /// It hangs for ever.
    pub(super) hangs: u8,
    /// The queue is refused or out of reach, and a waiter polls once.
    pub(super) polls: u8,
    pub(super) renewals: u8,
}

/// The protocol without some of its rules, and what happens.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Variant {
    pub(crate) name: &'static str,
    /// The claim that does not hold.
    pub(crate) refuted: Option<&'static str>,
    pub(super) without: &'static [Rule],
    pub(super) scene: Scene,
    pub(super) callers: u8,
    /// How many times each caller comes.
    pub(super) calls: u8,
    /// How many processes have a first connection that takes time. The others get each answer at once.
    pub(super) slow: usize,
    pub(super) faults: Faults,
}

impl Variant {
    pub(super) fn has(&self, rule: Rule) -> bool {
        !self.without.contains(&rule)
    }

    pub(super) fn is_foreign(&self, caller: u8) -> bool {
        self.scene == Scene::OtherLibrary && caller == self.callers - 1
    }

    pub(super) fn process(&self, caller: u8) -> usize {
        if self.scene == Scene::OneProcess && caller == 1 { 0 } else { caller.into() }
    }
}

pub(super) const NONE: Faults = Faults { breaks: 0, resends: 0, hangs: 0, polls: 0, renewals: 0 };
const BREAK: Faults = Faults { breaks: 1, ..NONE };
const RESEND: Faults = Faults { resends: 1, ..NONE };
const HANG: Faults = Faults { hangs: 1, ..NONE };
const RENEWAL: Faults = Faults { renewals: 1, ..NONE };
const POLL: Faults = Faults { polls: 1, ..NONE };
const POLLS: Faults = Faults { polls: 2, ..NONE };
const BREAK_AND_POLL: Faults = Faults { polls: 1, ..BREAK };
const BREAK_AND_POLLS: Faults = Faults { polls: 2, ..BREAK };

const fn sound(name: &'static str, scene: Scene, callers: u8, faults: Faults) -> Variant {
    Variant { name, refuted: None, without: &[], scene, callers, calls: 1, slow: 1, faults }
}

/// A sound variant of two processes, whose commands and answers all take time.
const fn both_slow(name: &'static str, scene: Scene, faults: Faults) -> Variant {
    Variant { slow: 2, ..sound(name, scene, 2, faults) }
}

const fn unsound(
    name: &'static str,
    without: &'static [Rule],
    refuted: &'static str,
    scene: Scene,
    callers: u8,
    faults: Faults,
) -> Variant {
    Variant { without, refuted: Some(refuted), ..sound(name, scene, callers, faults) }
}

/// No claim needs these rules. Some save time.
const SPARE: &[Rule] =
    &[Rule::ReleasesGrantToNobody, Rule::ReleasesWaitOfNobody, Rule::NamesOnlyWhoHasNotAsked];

/// The protocol, in small configurations.
pub(crate) const SMALL: &[Variant] = &[
    sound("a connection breaks", Scene::Plain, 2, BREAK),
    sound("a waiter polls", Scene::Plain, 2, POLLS),
    sound("a process hangs", Scene::Plain, 2, HANG),
    sound("a renewal", Scene::Plain, 2, RENEWAL),
    sound("at_least, a renewal", Scene::Keeps, 2, RENEWAL),
    sound("two callers of one process", Scene::OneProcess, 2, NONE),
    sound("another library", Scene::OtherLibrary, 2, NONE),
    sound("tokens, a break", Scene::Tokens, 2, BREAK),
    Variant { without: SPARE, ..sound("tokens, without spare rules", Scene::Tokens, 2, NONE) },
    // A grant to nobody that is followed by a release makes up for repeats, unless a connection breaks.
    Variant {
        without: &[Rule::ReleasesInDoubt, Rule::ReleasesWaitOfNobody],
        ..sound("without repeats in doubt", Scene::Plain, 2, NONE)
    },
];

pub(crate) const LARGE: &[Variant] = &[
    Variant { calls: 2, ..sound("two calls of each", Scene::Plain, 2, NONE) },
    sound("three callers", Scene::Plain, 3, NONE),
    sound("a script is sent again", Scene::OneProcess, 2, RESEND),
    sound("a break, a waiter polls", Scene::Plain, 2, BREAK_AND_POLLS),
    sound("a break, a renewal", Scene::Plain, 2, Faults { renewals: 1, ..BREAK }),
    sound("SET NX, a break", Scene::Take, 2, BREAK),
    sound("at_least, a break", Scene::Keeps, 2, BREAK),
    sound("one process, a break", Scene::OneProcess, 2, BREAK),
    sound("one process that hangs, another caller", Scene::OneProcess, 3, HANG),
    sound("another library, two callers", Scene::OtherLibrary, 3, NONE),
    sound("tokens, a break, a poll", Scene::Tokens, 2, BREAK_AND_POLL),
    both_slow("both slow, a break", Scene::Plain, BREAK),
    both_slow("both slow, a process hangs", Scene::Plain, HANG),
    both_slow("both slow, at_least, a renewal", Scene::Keeps, RENEWAL),
    both_slow("both slow, another library, a break", Scene::OtherLibrary, BREAK),
    both_slow("both slow, tokens, a waiter polls", Scene::Tokens, POLLS),
    both_slow("both slow, tokens, a break", Scene::Tokens, BREAK),
    Variant { without: SPARE, ..sound("without spare rules", Scene::Plain, 2, BREAK) },
    Variant { without: SPARE, ..sound("without spare rules, one process", Scene::OneProcess, 2, BREAK) },
];

pub(crate) const UNSOUND: &[Variant] = &[
    unsound("dated from the grant", &[Rule::DatedFromQuestion], "exclusive", Scene::Plain, 2, NONE),
    unsound(
        "dated from the latest question sent",
        &[Rule::DatedFromAnswered],
        "exclusive",
        Scene::Plain,
        2,
        NONE,
    ),
    unsound(
        "an answer overtakes a message",
        &[Rule::NothingOvertakesMessage],
        "exclusive",
        Scene::Plain,
        2,
        NONE,
    ),
    unsound("any channel counts", &[Rule::ChecksChannel], "exclusive", Scene::Plain, 2, BREAK),
    unsound("who polls does not renew", &[Rule::RenewsAfterFallback], "exclusive", Scene::Plain, 2, POLL),
    unsound(
        "who polls is forgotten",
        &[Rule::KnownAfterFallback],
        "exclusive",
        Scene::Plain,
        2,
        BREAK_AND_POLL,
    ),
    unsound("no renewal in doubt", &[Rule::RenewsInDoubt], "exclusive", Scene::Plain, 2, BREAK_AND_POLLS),
    // A message of the last wait revives a lease that was released.
    Variant {
        calls: 2,
        ..unsound(
            "the same token for each wait",
            &[Rule::FreshTokenForEachWait],
            "exclusive",
            Scene::Plain,
            2,
            NONE,
        )
    },
    unsound("a question does not extend", &[Rule::QuestionExtends], "exclusive", Scene::Plain, 2, NONE),
    unsound("a waiter asks once", &[Rule::AsksAgain], "served", Scene::Plain, 2, NONE),
    unsound("the first fencing token counts", &[Rule::LatestFencingToken], "fenced", Scene::Tokens, 2, NONE),
    // The lease lapses, another owner has the lock, and a late question gets it back before the renewal.
    unsound("a late renewal counts", &[Rule::FencedRenewalIsTimely], "fenced", Scene::Tokens, 2, BREAK),
    // The same within a ttl of the poll, which has found a lease that was about to lapse.
    unsound("a poll does not extend", &[Rule::FencedPollExtends], "fenced", Scene::Tokens, 2, BREAK_AND_POLL),
    unsound(
        "neither repeats nor releases what nobody wants",
        &[Rule::ReleasesInDoubt, Rule::ReleasesGrantToNobody],
        "free",
        Scene::Plain,
        2,
        NONE,
    ),
    unsound("who gives up sends nothing", &[Rule::ReleasesWhoGivesUp], "free", Scene::Plain, 2, NONE),
    unsound("a release is sent once", &[Rule::ReleasesUntilAnswered], "free", Scene::Plain, 2, BREAK),
    unsound("no repeats in doubt", &[Rule::ReleasesInDoubt], "free", Scene::Plain, 2, BREAK),
    unsound("a repeated release does not keep", &[Rule::RepeatKeeps], "kept", Scene::Keeps, 2, NONE),
    // A late renewal extends the lease that the release had shortened.
    unsound("at_least shortens the lease", &[Rule::FreshKeeper], "free", Scene::Keeps, 2, RENEWAL),
    unsound("questions name no entry", &[Rule::QuestionNamesEntry], "bounded", Scene::Plain, 2, NONE),
    // The lock is handed over to the entry that is left, and the message is lost.
    unsound("a repeat names no entry", &[Rule::RepeatNamesEntries], "free", Scene::Plain, 2, BREAK),
    // The waiter gives up and is released. Then the server reads the late release that names it.
    unsound("who is named is not in doubt", &[Rule::NamedIsInDoubt], "free", Scene::OneProcess, 2, BREAK),
    // A waiter polls for a lock that has lapsed. Its release hands the lock over to its own entry.
    unsound(
        "a holder names no entry",
        &[Rule::HolderNamesItsEntries],
        "free",
        Scene::Plain,
        2,
        BREAK_AND_POLL,
    ),
    // Each waiter of a process that hangs costs a ttl.
    unsound("nobody is passed over", &[Rule::DeadArePassedOver], "served", Scene::OneProcess, 3, HANG),
];
