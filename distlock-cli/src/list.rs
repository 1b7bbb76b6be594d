//! `distlock ls`: lists the held locks, the completion records, or both.

use std::pin::pin;

use distlock_core::{Holder, LockManager};
use futures_util::StreamExt;

use crate::{
    args::ListOptions,
    failure::Failure,
    holder_text::{format_age, format_label, format_lease, format_started, format_waiters, is_done},
    jobs::records::completed_work,
    json,
    key_text::shown_key,
    locks::{Lock, Scanner},
    output,
    server::Servers,
    text::{Table, terminal_width},
};

/// How many rows are buffered and sorted at a time.
const BATCH_SIZE: usize = 10_000;

/// Lists the keys with the prefix.
pub(crate) async fn run(servers: &Servers, options: &ListOptions) -> Result<u8, Failure> {
    let manager = servers.connect().await?;
    let prefix = &options.prefix;
    let count = if options.json {
        print_json(&manager, options).await?
    } else if options.done {
        print_records(&manager, prefix).await?
    } else {
        let mut count = print_locks(&manager, prefix).await?;
        if options.all {
            output::print("\n")?;
            count += print_records(&manager, prefix).await?;
        } else if count == 0 && !options.held {
            output::hint(&no_locks_message(prefix));
        }
        count
    };
    if count == 0 {
        output::hint_if_pattern(prefix);
    }
    Ok(0)
}

fn no_locks_message(prefix: &str) -> String {
    format!("no locks are held{}; add `--done` to list the completion records", output::with_prefix(prefix))
}

/// Prints one object per holder or record, without buffering, and returns their number.
async fn print_json(manager: &LockManager, options: &ListOptions) -> Result<usize, Failure> {
    let (prefix, mut count) = (&options.prefix, 0);
    let mut holders = if options.held { manager.list_held(prefix) } else { manager.list(prefix) };
    while let Some(holder) = holders.next().await {
        let holder = holder?;
        if !options.done || is_done(&holder) {
            output::print(&format!("{}\n", json::holder(&holder)))?;
            count += 1;
        }
    }
    Ok(count)
}

/// Prints the table of held locks, and returns their number.
async fn print_locks(manager: &LockManager, prefix: &str) -> Result<usize, Failure> {
    let row = |lock: &Lock| {
        vec![
            shown_key(lock.key()),
            lock.format_holders(),
            format_age(lock.oldest()),
            format_lease(lock.next_to_expire()),
            format_waiters(lock.first()),
        ]
    };
    let mut table = Printer::new(&["KEY", "HOLDER", "FOR", "LEASE", "WAITING"]);
    let print = |locks: Vec<Lock>| table.print(locks.iter().map(row).collect());
    Scanner::default().scan(manager, prefix, BATCH_SIZE, print).await?;
    Ok(table.count.unwrap_or_default())
}

/// Prints the table of completion records, and returns their number.
async fn print_records(manager: &LockManager, prefix: &str) -> Result<usize, Failure> {
    let row = |record: &Holder| {
        vec![shown_key(&record.key), format_label(record), format_started(record), format_lease(record)]
    };
    let mut table = Printer::new(&["KEY", "COMPLETED BY", "STARTED", "EXPIRES IN"]);
    let mut print = |records: Vec<Holder>| {
        table.print(Lock::group(records).iter().map(|record| row(record.first())).collect())
    };
    let (mut records, mut listed) = (Vec::new(), pin!(completed_work(manager, prefix)));
    while let Some(record) = listed.next().await {
        match record {
            Ok(record) => records.push(record),
            // A damaged record fails the list at its end, and must not hide the others.
            Err(error) if !records.is_empty() => return print(records).and(Err(error.into())),
            Err(error) => return Err(error.into()),
        }
        if records.len() == BATCH_SIZE {
            print(std::mem::take(&mut records))?;
        }
    }
    print(records)?;
    Ok(table.count.unwrap_or_default())
}

/// Prints a table in batches, with the header before the first batch.
struct Printer {
    columns: &'static [&'static str],
    /// The number of rows so far, or `None` before the first batch.
    count: Option<usize>,
}

impl Printer {
    fn new(columns: &'static [&'static str]) -> Self {
        Self { columns, count: None }
    }

    fn print(&mut self, rows: Vec<Vec<String>>) -> Result<(), Failure> {
        let with_header = self.count.is_none();
        *self.count.get_or_insert(0) += rows.len();
        output::print(&Table { columns: self.columns, rows }.render(terminal_width(), with_header))
    }
}
