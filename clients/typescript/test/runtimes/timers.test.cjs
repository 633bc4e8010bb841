const exercise = require("./exercise.cjs");

test("fake timers after the import", async () => {
  const library = require("ticketing-client");
  jest.useFakeTimers();
  await exercise(library);
}, 120_000);

test.each([false, true])(
  "fake timers before the import, legacy: %s",
  async (legacyFakeTimers) => {
    jest.useRealTimers().useFakeTimers({ legacyFakeTimers }).resetModules();
    await exercise(require("ticketing-client"));
  },
  120_000,
);
