//! Compares the clients' receipts with the rows, and the rows with the accounts' balances.

use std::{collections::BTreeSet, fmt};

/// A row, or a receipt together with its request.
///
/// The ID alone does not identify a payment, because a sequence repeats the values of lost commits.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Payment {
    pub(crate) customer: i64,
    pub(crate) key: String,
    pub(crate) cents: i64,
    pub(crate) id: i64,
}

pub(crate) type Payments = BTreeSet<Payment>;

#[derive(Debug)]
pub(crate) struct Account {
    pub(crate) balance: i64,
    /// The sum of the account's payment rows.
    pub(crate) paid: i64,
}

#[derive(Default)]
pub(crate) struct Receipts {
    /// The receipts that the clients got during the faults.
    pub(crate) earlier: Payments,
    /// One receipt per key, from the retries after the last fault.
    pub(crate) last: Payments,
}

#[derive(Debug)]
pub(crate) struct Verdict {
    keys: usize,
    lost_commits: usize,
    superseded_receipts: usize,
    /// Payments that no retry will ever make.
    receipts_without_row: Vec<Payment>,
    /// Duplicate payments, and payments whose receipt is wrong.
    rows_without_receipt: Vec<Payment>,
    /// Earlier receipts that a retry has superseded, although their commit was not lost.
    changed_receipts: Vec<Payment>,
    /// Accounts that have lost an update.
    wrong_balances: Vec<Account>,
}

impl Verdict {
    /// `lost` has the rows that were committed, and then lost in a crash or a failover.
    pub(crate) fn new(receipts: &Receipts, rows: &Payments, lost: &Payments, accounts: Vec<Account>) -> Self {
        let superseded = &receipts.earlier - &receipts.last;
        Self {
            keys: receipts.last.len(),
            lost_commits: lost.len(),
            superseded_receipts: superseded.len(),
            receipts_without_row: receipts.last.difference(rows).cloned().collect(),
            rows_without_receipt: rows.difference(&receipts.last).cloned().collect(),
            changed_receipts: superseded.difference(lost).cloned().collect(),
            wrong_balances: accounts.into_iter().filter(|account| account.balance != account.paid).collect(),
        }
    }

    pub(crate) fn is_clean(&self) -> bool {
        self.receipts_without_row.is_empty()
            && self.rows_without_receipt.is_empty()
            && self.changed_receipts.is_empty()
            && self.wrong_balances.is_empty()
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} keys, {} lost commits, {} superseded receipts; \
             violations: {} receipts without a row, {} rows without a receipt, {} changed receipts, \
             {} wrong balances",
            self.keys,
            self.lost_commits,
            self.superseded_receipts,
            self.receipts_without_row.len(),
            self.rows_without_receipt.len(),
            self.changed_receipts.len(),
            self.wrong_balances.len(),
        )
    }
}
