// Lets callers that ask the same question at the same time share one answer.
"use strict";

/** Returns a function like `ask`. While a call with some first argument is under way, others with it get its result. */
function shared(ask) {
  const underWay = new Map();
  return (key, ...others) => {
    if (!underWay.has(key)) underWay.set(key, ask(key, ...others).finally(() => underWay.delete(key)));
    return underWay.get(key);
  };
}

module.exports = { shared };
