//! Measures a thread's use of the heap. Including this module replaces the program's allocator.
#![allow(unsafe_code, reason = "an allocator has no safe interface")]

use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
};

/// What a function has needed, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    /// The most memory that it had allocated at one time.
    pub(crate) peak: usize,
    /// The sum of its allocations, including those that it has freed.
    #[allow(dead_code, reason = "a benchmark measures the time instead")]
    pub(crate) total: usize,
    current: usize,
}

thread_local! {
    static USAGE: Cell<Usage> = const { Cell::new(Usage { peak: 0, total: 0, current: 0 }) };
}

/// Runs a function, and returns what it has allocated on this thread.
pub(crate) fn measure(function: impl FnOnce()) -> Usage {
    USAGE.take();
    function();
    USAGE.get()
}

fn count(freed: usize, allocated: usize) {
    let Usage { peak, total, current } = USAGE.get();
    let current = current.saturating_sub(freed) + allocated;
    USAGE.set(Usage { peak: peak.max(current), total: total.wrapping_add(allocated), current });
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: each method passes its arguments to the system's allocator, and `count` allocates nothing.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(0, layout.size());
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(layout.size(), 0);
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        count(layout.size(), new_size);
        unsafe { System.realloc(pointer, layout, new_size) }
    }
}
