//! An error in a hub file.

/// An error and its line. Errors sort by line.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileError {
    /// The line, from 1.
    pub line: usize,
    /// What is wrong, and what is expected.
    pub text: String,
}

impl FileError {
    pub(crate) fn new(line: usize, text: impl Into<String>) -> FileError {
        FileError { line, text: text.into() }
    }
}
