//! Reads recipes from the manual, so that tests run them as printed.

use crate::LabError;
use crate::sys::deadline::check_failed;

/// Returns a code block that follows `heading` in a page of the manual. `index` counts from 0.
pub fn code_block(page: &'static str, heading: &str, index: usize) -> Result<&'static str, LabError> {
    let find = || Some(page.split_once(heading)?.1.split("```").nth(2 * index + 1)?.split_once('\n')?.1);
    find().ok_or_else(|| check_failed(format!("the manual has no code block {index} after `{heading}`")))
}
