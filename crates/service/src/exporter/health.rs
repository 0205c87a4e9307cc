//! The tasks and warnings of the health report.

use std::time::Instant;

use timberline_base::lifecycle::Lifecycle;
use timberline_base::metrics::catalog::{TASK_FAILING, TASK_WORKING, WARNINGS};
use timberline_base::metrics::text::Text;
use timberline_proto::v1::TaskState;

pub(super) fn write(lifecycle: &Lifecycle, text: &mut Text) {
    let (tasks, _) = lifecycle.tasks.report(Instant::now());
    let mut samples = text.metric(&TASK_WORKING);
    for task in tasks
        .iter()
        .filter(|task| task.state() != TaskState::NotRun)
    {
        samples.add(&[&task.name], task.state() == TaskState::Working);
    }
    let mut samples = text.metric(&TASK_FAILING);
    for task in &tasks {
        samples.add(&[&task.name], task.failing_ms as f64 / 1000.0);
    }
    text.unlabeled(&WARNINGS, lifecycle.warnings.all().len());
}
