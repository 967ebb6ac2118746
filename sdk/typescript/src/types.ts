// Names for the types of the OpenAPI document. `npm run build` writes openapi.ts.

import type { operations } from "./openapi.js";
import type { Duration, Moment } from "./values.js";

type Json<Message> = Message extends { content: { "application/json": infer Body } } ? Body : never;
type Body<Id extends keyof operations> = NonNullable<Json<operations[Id]["requestBody"]>>;

/** A route's response body, by its `operationId`. */
export type Answer<Id extends keyof operations> = operations[Id]["responses"] extends {
  200: infer Response;
}
  ? Json<Response>
  : never;

export type StartFields = Omit<Body<"runs_start">, "wait" | "after"> & {
  /** When the run begins: seconds, a duration such as "5m", or a date. */
  after?: number | string | Moment | Duration;
};
export type CancelFields = Body<"runs_cancel">;
export type RunFilter = Omit<
  NonNullable<operations["runs_show_all"]["parameters"]["query"]>,
  "cursor" | "since" | "until" | "argument"
> & { since?: string | Moment; until?: string | Moment; argument?: string | number | bigint };
export type RunCounts = Answer<"runs_count">;
export type ActionFields = Body<"runs_act">;
export type RunChanges = Required<Answer<"runs_act">>;

export type SessionView = Answer<"sessions_show">;
/** Without `progress_ms`, because each renewal of a lease counts as progress. */
export type Policy = Omit<Body<"themes_set_defaults">, "progress_ms">;

export type RunStatus = Answer<"runs_show">;
export type Step = Answer<"runs_steps">["steps"][number];
export type Gap = NonNullable<Answer<"runs_show_all">["gaps"]>[number];
export type Unsearched = NonNullable<Answer<"runs_show_all">["unsearched"]>[number];
export type FunctionStatus = Answer<"functions_show_all">["functions"][number];
export type Question = Answer<"questions_show_all">["questions"][number];
