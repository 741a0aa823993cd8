//! The Helm chart, and what it relies on: nodes named by DNS that come back at other addresses.
