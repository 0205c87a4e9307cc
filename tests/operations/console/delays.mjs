// The scheduled records on a topic's page.

export async function delays(page, open, { timberline, ok, HOSTILE }) {
  timberline(["topic", "create", "reminders", "-p", "1"]);
  timberline(["delay", "enable", "reminders"]);
  timberline(["produce", "reminders", "--delay", "1h"], HOSTILE);
  await open("topics/reminders?tab=scheduled");
  await page.shows("1 record will move", ".scheduled");
  await page.run(() => document.querySelector(".scheduled tbody a").click());
  await page.shows(HOSTILE, "dialog[open]");
  await page.key("Escape");
  await open("topics");
  timberline(["topic", "delete", "reminders-delayed", "reminders", "--yes"]);
  ok("delays: a topic's page leads to its scheduled records");
}
