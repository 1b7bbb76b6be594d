//! Passes the wrapper's command line to the supervisor, ahead of the first message on their link.
//!
//! In the supervisor's own command line, these words would make `pkill -9 -f backup.sh` kill the supervisor
//! together with the wrapper and the script. No process would be left to kill the script's steps.

use std::{
    ffi::{OsStr, OsString},
    io::{self, Read, Write},
    os::unix::{ffi::OsStrExt, net::UnixStream},
};

/// Sends the length first, so that the supervisor never runs a truncated command if the wrapper is killed.
pub(crate) fn send(mut socket: &UnixStream, arguments: impl Iterator<Item = OsString>) -> io::Result<()> {
    let bytes = arguments.map(OsString::into_encoded_bytes).collect::<Vec<_>>().join(&0);
    socket.write_all(&bytes.len().to_ne_bytes())?;
    socket.write_all(&bytes)
}

pub(crate) fn receive(mut socket: &UnixStream) -> io::Result<Vec<OsString>> {
    let mut len = [0; size_of::<usize>()];
    socket.read_exact(&mut len)?;
    let mut bytes = vec![0; usize::from_ne_bytes(len)];
    socket.read_exact(&mut bytes)?;
    Ok(bytes.split(|byte| *byte == 0).map(|word| OsStr::from_bytes(word).to_owned()).collect())
}
