//! Tables whose slots all have one primary.
