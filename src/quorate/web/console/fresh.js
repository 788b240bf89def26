// What is asked of services while somebody looks at it: again, whenever their data has changed.

import { ask } from "./node.js";
import { changed, own, services } from "./state.js";

const known = new Map(); // view and service -> { position, data, isAsked }

/** { service: what it says }, as far as it is there. */
export function fresh(view) {
  const all = {};
  for (const service of services()) {
    const position = own().groups.find((group) => group.service === service).applied_index;
    const key = `${view} ${service}`;
    const entry = known.get(key) ?? { position: -1, data: null, isAsked: false };
    known.set(key, entry);
    if (position !== entry.position && !entry.isAsked) {
      entry.isAsked = true;
      ask(`/-/data?${new URLSearchParams({ service, view })}`)
        .then((data) => Object.assign(entry, { data, position }))
        .catch(() => {})
        .finally(() => {
          entry.isAsked = false;
          changed();
        });
    }
    if (entry.data) all[service] = entry.data;
  }
  return all;
}
