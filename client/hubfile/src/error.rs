//! An error in a hub file.

/// An error and its line. Errors sort by line.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileError {
    /// The line, from 1.
    pub line: usize,
    /// A description of the problem and of the expected value.
    pub text: String,
}

impl FileError {
    pub(crate) fn new(line: usize, text: impl Into<String>) -> FileError {
        FileError { line, text: text.into() }
    }
}
