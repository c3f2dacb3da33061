//! What passes and what is dropped, seen from the command line.
