//! The scripts of earlier versions of the PostgreSQL schema. Users have them in their migrations, so they never change.

/// The script of 265176f0.
pub const VERSION_1: &str = include_str!("../schemas/version_1.sql");

/// The script of c6f732a7, which installs version 1 too.
pub const VERSION_2: &str = include_str!("../schemas/version_2.sql");

/// The script of a44b3ae0.
pub const VERSION_3: &str = include_str!("../schemas/version_3.sql");

/// The script of b95bb8ee.
pub const VERSION_4: &str = include_str!("../schemas/version_4.sql");
