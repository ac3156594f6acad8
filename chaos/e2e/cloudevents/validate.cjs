// Reads HTTP messages as a JSON array on stdin, and prints the SDK's error for each, or null if it is a valid CloudEvent.
const { readFileSync } = require("node:fs");
const { HTTP } = require("cloudevents");

function errorOf(message) {
  try {
    // toEvent is lenient. A strict copy checks the extension attributes too.
    const event = HTTP.toEvent(message).cloneWith({}, true);
    return event.validate() ? null : "not CloudEvents 1.0";
  } catch (error) {
    return error.message;
  }
}

console.log(JSON.stringify(JSON.parse(readFileSync(0, "utf8")).map(errorOf)));
