//! Long lists: paging, filters and name lookup.
